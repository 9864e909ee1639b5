"""Elements pruned by torch.nn.utils.prune stay zero and are not sent."""

from __future__ import annotations

import pytest
import torch
from hora.errors import MismatchError
from support.operations.rank_values import seeded
from support.training.networks import network
from torch.nn.utils import prune

WIDTHS = 40, 60, 8


def wrapped(hvd, model, **options):
    sgd = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9, weight_decay=0.1)
    return hvd.DistributedOptimizer(sgd, model.named_parameters(), **options)


def steps(hvd, model, optimizer, count=2):
    """Trains and returns the bytes submitted per step."""
    before = hvd.metrics()["submitted_bytes"]
    inputs = torch.randn(16, 40, generator=seeded(hvd.rank()))
    for _ in range(count):
        optimizer.zero_grad()
        (model(inputs) - inputs[:, :8]).square().mean().backward()
        optimizer.step()
    return (hvd.metrics()["submitted_bytes"] - before) / count


def train_and_prune(hvd, **options):
    """Trains a model that is unpruned, pruned, pruned further, and then has its mask removed.

    Returns the parameters, the bytes per step in each phase, and the number of pruned elements.
    """
    model = network(WIDTHS)
    if "pruned" in options:
        options["pruned"] = model
    optimizer = wrapped(hvd, model, check_replicas=False, **options)  # checksums add bytes
    steps(hvd, model, optimizer)
    sent = [steps(hvd, model, optimizer)]
    prune.l1_unstructured(model[0], "weight", 0.5)
    sent.append(steps(hvd, model, optimizer))
    prune.ln_structured(model[0], "weight", 0.5, n=2, dim=0)
    sent.append(steps(hvd, model, optimizer))
    pruned = model[0].weight_mask == 0
    optimizer.flush()
    assert (model[0].weight[pruned] == 0).all()
    prune.remove(model[0], "weight")
    sent.append(steps(hvd, model, optimizer))
    optimizer.flush()
    values = torch.cat([parameter.detach().flatten() for parameter in model.parameters()])
    return values, sent, int(pruned.sum())


@pytest.mark.depends_on_size
@pytest.mark.depends_on_backend
@pytest.mark.parametrize("algorithm", ["AllReduce", "LocalSGD"])
def test_only_unpruned_elements_are_sent(hvd, algorithm):
    strategy = hvd.AllReduce() if algorithm == "AllReduce" else hvd.LocalSGD(every=1)
    values, sent, pruned = train_and_prune(hvd, pruned=True, algorithm=strategy)
    for each in hvd.allgather(values.view(1, -1)):
        assert torch.equal(each, values)
    whole, half, less, again = sent
    assert again == whole
    assert whole - half == 4 * 40 * 60 / 2
    assert whole - less == 4 * pruned
    if algorithm == "AllReduce":
        torch.testing.assert_close(values, train_and_prune(hvd)[0])


@pytest.mark.parametrize("groups", [None, 1])
def test_pruning_works_with_codecs_weights_and_checkpoints(hvd, groups):
    model = network(WIDTHS)
    prune.random_unstructured(model[0], "weight", 0.5)
    codec = hvd.Int8(inside_hosts=True, min_numel=1)
    optimizer = wrapped(hvd, model, compression=codec, pruned=model, groups=groups)
    optimizer.set_weight(1 + hvd.rank())
    steps(hvd, model, optimizer)
    optimizer.flush()
    state = hvd.broadcast_object(optimizer.state_dict(), 0)
    del optimizer
    again = wrapped(hvd, model, compression=codec, pruned=model, groups=groups)
    again.load_state_dict(state)
    again.set_weight(1)
    steps(hvd, model, again)
    for parameter in model.parameters():
        gathered = hvd.allgather(parameter.detach().view(1, -1))
        assert all(torch.equal(gathered[0], each) for each in gathered)


@pytest.mark.ranks(2)
@pytest.mark.parametrize("algorithm", ["AllReduce", "LocalSGD"])
def test_different_masks_raise_with_a_hint(hvd, algorithm):
    model = network(WIDTHS)
    strategy = hvd.AllReduce() if algorithm == "AllReduce" else hvd.LocalSGD(every=1)
    optimizer = wrapped(hvd, model, pruned=model, algorithm=strategy)
    torch.manual_seed(hvd.rank())
    prune.random_unstructured(model[0], "weight", 0.5)
    is_in_bucket = algorithm == "AllReduce" and model[0].bias.is_cuda
    name = r"2\.weight and 3 more" if is_in_bucket else r"0\.weight"
    with pytest.raises(MismatchError, match=f"{name}.*rank 0: .*rank 1: .*in different ways"):
        steps(hvd, model, optimizer)
    hvd.broadcast_parameters(model, 0)
    steps(hvd, model, optimizer)


@pytest.mark.ranks(2)
def test_shape_mismatch_without_masks_has_no_pruning_hint(hvd):
    optimizer = wrapped(hvd, network(WIDTHS), algorithm=hvd.Strategy())
    with pytest.raises(MismatchError) as caught:
        optimizer._strategy.reducer.combine([("uneven", torch.ones(1 + hvd.rank()))])
    assert "prun" not in str(caught.value)
