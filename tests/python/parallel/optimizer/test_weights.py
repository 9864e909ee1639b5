"""Weighted averages match one process that trains on the data of all ranks."""

from __future__ import annotations

import pytest
import torch
from hora.errors import MismatchError, UsageError
from hora.torch.optimizer.reducer.votes import VOTE_BITS
from support.operations.rank_values import same_bits, seeded
from support.training.networks import assert_close
from torch import nn
from torch.nn.functional import cross_entropy

SIZES = 5, 8, 1, 18  # of the ranks' batches
CLASSES = 3
WORDS = 12
ATOL = 1e-6


class Classifier(nn.Module):
    def __init__(self, sparse=False):
        super().__init__()
        torch.manual_seed(0)
        self.words = nn.Embedding(WORDS, 6, sparse=sparse)
        self.layers = nn.Sequential(nn.Linear(6, 7), nn.Tanh(), nn.Linear(7, CLASSES))

    def forward(self, batch):
        return self.layers(self.words(batch[0]))


def batch_of(rank, index=0, size=None):
    generator = seeded(10 * rank + index)
    shape = (SIZES[rank % 4] if size is None else size,)
    words = torch.randint(WORDS, shape, generator=generator)
    return words, torch.randint(CLASSES, shape, generator=generator)


def loss_of(model, batch, **options):
    return cross_entropy(model(batch), batch[1], **options)


def reference_step(batches, lr=0.5, model=None):
    """Returns the model after one step on the mean loss over all samples."""
    model = model or Classifier()
    words, targets = zip(*batches, strict=True)
    loss_of(model, (torch.cat(words), torch.cat(targets))).backward()
    torch.optim.SGD(model.parameters(), lr).step()
    return model


@pytest.mark.depends_on_size
@pytest.mark.parametrize(
    "options",
    [
        {},
        {"overlap": True},
        {"groups": 2},
        {"gradient_as_bucket_view": True},
        {"step_in_backward": True},
        {"sparse": True},
    ],
    ids=str,
)
def test_weighted_step_matches_one_process(hvd, options):
    model = Classifier(options.pop("sparse", False))
    sgd = torch.optim.SGD(model.parameters(), lr=0.5)
    optimizer = hvd.DistributedOptimizer(sgd, model.named_parameters(), **options)
    batch = batch_of(hvd.rank())
    optimizer.set_weight(len(batch[0]))
    loss_of(model, batch).backward()
    optimizer.step()
    assert_close(model, reference_step([batch_of(rank) for rank in range(hvd.size())]), ATOL)


def test_weight_covers_several_backward_passes(hvd):
    model = Classifier()
    sgd = torch.optim.SGD(model.parameters(), lr=0.5)
    optimizer = hvd.DistributedOptimizer(sgd, backward_passes_per_step=3)
    all_batches = [
        [batch_of(rank, index, size=1 + 3 * rank + index) for index in range(3)]
        for rank in range(hvd.size())
    ]
    local = all_batches[hvd.rank()]
    tokens = sum(len(words) for words, _ in local)
    optimizer.set_weight(tokens)
    for batch in local:
        (loss_of(model, batch, reduction="sum") / tokens).backward()
    optimizer.step()
    assert_close(
        model, reference_step([batch for batches in all_batches for batch in batches]), ATOL
    )


def test_incomplete_accumulation_is_reduced_by_step(hvd):
    """Seven batches at three per step leave one for the last step. Each step sends once."""
    model = Classifier()
    reference = Classifier()
    sgd = torch.optim.SGD(model.parameters(), lr=0.5)
    optimizer = hvd.DistributedOptimizer(sgd, backward_passes_per_step=3, check_replicas=False)
    sent = []
    for indices in ((0, 1, 2), (3, 4, 5), (6,)):
        before = hvd.metrics()["submitted_bytes"]
        for index in indices:
            (loss_of(model, batch_of(hvd.rank(), index, size=4)) / len(indices)).backward()
        optimizer.step()
        optimizer.zero_grad()
        sent.append(hvd.metrics()["submitted_bytes"] - before)
        reference.zero_grad()
        ranks = range(hvd.size())
        reference_step(
            [batch_of(rank, index, 4) for rank in ranks for index in indices], model=reference
        )
    assert_close(model, reference, ATOL)
    numel = sum(parameter.numel() for parameter in model.parameters())
    assert sent[1] == sent[2] == 4 * (numel + VOTE_BITS)


@pytest.mark.depends_on_size
@pytest.mark.parametrize("sparse", [False, True])
def test_ranks_without_data_do_not_affect_the_others(hvd, sparse):
    """Ranks run out of data at different steps, and all end with the same parameters."""
    steps = 11, 7, 7, 3
    model = Classifier(sparse)
    reference = Classifier()
    make = torch.optim.SparseAdam if sparse else torch.optim.SGD
    parameters = [model.words.weight] if sparse else list(model.parameters())
    optimizer = hvd.DistributedOptimizer(make(parameters, lr=0.1))
    reference_optimizer = torch.optim.SGD(reference.parameters(), lr=0.1)
    for step in range(max(steps)):
        has_data = step < steps[hvd.rank() % 4]
        optimizer.zero_grad()
        optimizer.set_weight(5 if has_data else 0)
        if has_data:
            loss_of(model, batch_of(hvd.rank(), step, size=5)).backward()
        if step == 7 and not sparse:  # only rank 0 has data left
            reference.load_state_dict(model.state_dict())
            loss_of(reference, batch_of(0, step, size=5)).backward()
            reference_optimizer.step()
        optimizer.step()
        if step == 7 and not sparse and hvd.size() <= 4:
            assert_close(model, reference, ATOL)
    flat = torch.cat([parameter.detach().flatten() for parameter in model.parameters()])
    assert same_bits(hvd.broadcast(flat, 0), flat)


@pytest.mark.depends_on_size
@pytest.mark.parametrize("groups", [None, 1])
def test_compressed_gradients_keep_exact_weights(hvd, groups):
    """A codec for gradients would round the weights, and the average with them."""
    first, second = nn.Parameter(torch.zeros(40, 50)), nn.Parameter(torch.zeros(3))
    optimizer = hvd.DistributedOptimizer(
        torch.optim.SGD([first, second], lr=1.0),
        compression=hvd.OneBit(inside_hosts=True),
        groups=groups,
    )
    for step in range(1, 4):
        optimizer.zero_grad()
        optimizer.set_weight(1000 * hvd.rank() + 1)
        (first.sum() + second.sum()).backward()
        optimizer.step()
        for parameter in (first, second):  # exact, since all magnitudes are equal
            torch.testing.assert_close(
                parameter.detach(), torch.full_like(parameter, -step), atol=0.02 * step, rtol=0
            )


def test_nan_gradient_with_zero_weight_is_ignored(hvd):
    """The mean loss is NaN if, for example, all targets of a batch are ignored."""
    weight = nn.Parameter(torch.zeros(2))
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD([weight], lr=1.0))
    is_first = hvd.rank() == 0
    optimizer.set_weight(3 if is_first else 0)
    (weight.sum() * (2.0 if is_first else float("nan"))).backward()
    optimizer.step()
    assert weight.tolist() == [-2.0, -2.0]


@pytest.mark.parametrize(
    ("weights", "message"),
    [
        ((1, -3), r"takes a finite number of at least 0, but that of rank 1 is -3"),
        ((float("nan"), 2), r"but that of rank 0 is nan"),
        ((0, 0), "the weights of all ranks are 0"),
    ],
)
@pytest.mark.ranks(2)
def test_invalid_weights_raise_on_all_ranks(hvd, weights, message):
    weight = nn.Parameter(torch.zeros(2))
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD([weight], lr=1.0))
    for used, error in ((weights[hvd.rank() % 2], message), (1, None)):
        optimizer.zero_grad()
        optimizer.set_weight(used)
        weight.sum().backward()
        if error is None:
            optimizer.step()
            assert weight.tolist() == [-1.0, -1.0]
        else:
            with pytest.raises(UsageError, match=error):
                optimizer.step()
            assert weight.tolist() == [0.0, 0.0]


@pytest.mark.ranks(2)
def test_a_rank_without_a_weight_is_an_error_on_all(hvd):
    weight = nn.Parameter(torch.zeros(2))
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD([weight], lr=1.0))
    if hvd.rank() == 0:
        optimizer.set_weight(2)
    weight.sum().backward()
    with pytest.raises(MismatchError, match=r"rank 0: 2; ranks? 1.*: 1\. .* call it on every rank"):
        optimizer.step()
    optimizer.zero_grad()
    optimizer.set_weight(hvd.rank())
    weight.sum().backward()
    optimizer.step()
    assert weight.tolist() == [-1.0, -1.0]


def test_set_weight_is_rejected_with_sum_or_during_a_reduction_in_place(hvd):
    weight = nn.Parameter(torch.zeros(2))
    summing = hvd.DistributedOptimizer(torch.optim.SGD([weight], lr=1.0), op=hvd.Sum)
    with pytest.raises(UsageError, match="requires op=Average"):
        summing.set_weight(2)
    sgd = torch.optim.SGD([weight], lr=1.0)
    optimizer = hvd.DistributedOptimizer(sgd, overlap=True, gradient_as_bucket_view=True)
    weight.sum().backward()
    with pytest.raises(UsageError, match=r"set_weight\(\) was called after backward"):
        optimizer.set_weight(2)
    optimizer.step()


def test_closure_loss_is_weighted(hvd):
    weight = nn.Parameter(torch.zeros(2))
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD([weight], lr=1.0))
    optimizer.set_weight(hvd.rank() + 1)

    def closure():
        optimizer.zero_grad()
        loss = (weight.sum() + 1) * hvd.rank()
        loss.backward()
        return loss

    ranks = range(hvd.size())
    mean = sum(rank * (rank + 1) for rank in ranks) / sum(rank + 1 for rank in ranks)
    assert optimizer.step(closure).item() == pytest.approx(mean)
    torch.testing.assert_close(weight.detach(), torch.full((2,), -mean))


@pytest.mark.depends_on_size
def test_class_weighted_loss_matches_one_process(hvd):
    """A class-weighted loss divides by the batch's total weight, so ranks pass that total."""
    weight = torch.tensor([1.0, 5.0, 0.2])
    inputs = torch.randn(12, 5, generator=seeded(0))
    classes = torch.arange(12) % 3

    def stepped(rows, distributed):
        torch.manual_seed(1)
        model = nn.Linear(5, 3)
        optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
        if distributed:
            optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters())
            optimizer.set_weight(weight[classes[rows]].sum())
        cross_entropy(model(inputs[rows]), classes[rows], weight).backward()
        optimizer.step()
        return model.weight.detach()

    first = 2 if hvd.size() > 1 else 12  # rank 0's rows; the last rank takes the remainder
    ends = [0, *range(first, first + hvd.size() - 1), 12]
    local = slice(ends[hvd.rank()], ends[hvd.rank() + 1])
    torch.testing.assert_close(stepped(local, True), stepped(slice(0, 12), False))
