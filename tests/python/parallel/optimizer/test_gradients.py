"""Multi-rank tests of compressed, grouped, sparse and accumulated gradients."""

from __future__ import annotations

import contextlib
import pickle

import pytest
import torch
from hora.errors import MismatchError, UsageError
from support.operations.rank_values import assert_same_everywhere, seeded
from support.training.networks import assert_close, network
from support.training.small_model import small_loss, small_model, wrapped
from torch import nn

STEPS = 6
WIDTHS = 12, 16, 4


def local_batch(rank, step):
    generator = seeded(100 * step + rank)
    return torch.randn(8, 12, generator=generator)


def loss_of(model, inputs):
    return model(inputs).square().mean()


def sgd(model):
    return torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)


def train_reference(ranks, passes=1, steps=STEPS):
    """Returns the model that one process trains with the mean of these ranks' gradients."""
    model = network(WIDTHS)
    optimizer = sgd(model)
    for step in range(steps):
        optimizer.zero_grad()
        for backward_pass in range(passes):
            for rank in ranks:
                (
                    loss_of(model, local_batch(rank, step * passes + backward_pass)) / len(ranks)
                ).backward()
        optimizer.step()
    return model


def train(hvd, passes=1, steps=STEPS, **options):
    model = network(WIDTHS)
    optimizer = hvd.DistributedOptimizer(sgd(model), model.named_parameters(), **options)
    for step in range(steps):
        optimizer.zero_grad()
        for backward_pass in range(passes):
            loss_of(model, local_batch(hvd.rank(), step * passes + backward_pass)).backward()
        optimizer.step()
    return model


@pytest.mark.depends_on_size
@pytest.mark.parametrize("groups", [None, 1, 2, "lists"])
@pytest.mark.parametrize("predivide", [1.0, 2.0])
def test_grouped_gradients_match_one_process(hvd, groups, predivide):
    model = network(WIDTHS)
    if groups == "lists":
        chosen = list(model.parameters())
        groups = [[chosen[0], chosen[3]]]
        optimizer = hvd.DistributedOptimizer(
            sgd(model), model.named_parameters(), groups=groups, gradient_predivide_factor=predivide
        )
        for step in range(STEPS):
            optimizer.zero_grad()
            loss_of(model, local_batch(hvd.rank(), step)).backward()
            optimizer.step()
    else:
        model = train(hvd, groups=groups, gradient_predivide_factor=predivide)
    assert_close(model, train_reference(range(hvd.size())))
    assert_same_everywhere(hvd, model)


@pytest.mark.depends_on_backend
@pytest.mark.parametrize("groups", [None, 1])
@pytest.mark.parametrize(("kind", "tolerance"), [("fp16", 1e-2), ("bf16", 5e-2)])
def test_compressed_gradients_are_close_to_one_process(hvd, kind, tolerance, groups):
    model = train(hvd, compression=getattr(hvd.Compression, kind), groups=groups)
    assert_same_everywhere(hvd, model)
    assert_close(model, train_reference(range(hvd.size())), rtol=tolerance, atol=tolerance)


@pytest.mark.depends_on_size
@pytest.mark.ranks(2)
def test_groups_work_when_ranks_use_different_parameters(hvd):
    table = nn.ParameterList([torch.zeros(2) for _ in range(hvd.size() + 1)])
    optimizer = hvd.DistributedOptimizer(
        torch.optim.SGD(table.parameters(), lr=float(hvd.size())), groups=2
    )
    for _ in range(2):
        optimizer.zero_grad()
        table[hvd.rank()].sum().backward()
        optimizer.step()
    assert [p.tolist() for p in table] == [[-2.0, -2.0]] * hvd.size() + [[0.0, 0.0]]


@pytest.mark.depends_on_size
@pytest.mark.parametrize("as_dense", [False, True])
@pytest.mark.parametrize("op", ["Average", "Sum"])
@pytest.mark.parametrize("kind", ["SGD", "SparseAdam"])
def test_sparse_gradients_equal_dense_ones(hvd, kind, op, as_dense):
    torch.manual_seed(0)
    table = nn.Embedding(10, 3, sparse=True)
    reference = nn.Embedding(10, 3)
    reference.load_state_dict(table.state_dict())
    make = getattr(torch.optim, kind)
    optimizer = hvd.DistributedOptimizer(
        make(list(table.parameters()), lr=0.1), op=getattr(hvd, op), sparse_as_dense=as_dense
    )

    def rows(rank, step):
        return torch.arange(rank + 1) * (step + 1) % 10  # uneven counts, with overlap

    factor = 1.0 / hvd.size() if op == "Average" else 1.0
    for step in range(3):
        optimizer.zero_grad()
        reference.zero_grad()
        table(rows(hvd.rank(), step)).square().sum().backward()
        for rank in range(hvd.size()):
            (factor * reference(rows(rank, step)).square().sum()).backward()
        optimizer.synchronize()
        torch.testing.assert_close(table.weight.grad.to_dense(), reference.weight.grad)
        with optimizer.skip_synchronize():
            optimizer.step()
        reference.load_state_dict(table.state_dict())
    assert_same_everywhere(hvd, table)


@pytest.mark.depends_on_size
@pytest.mark.depends_on_backend
@pytest.mark.ranks(2)
@pytest.mark.parametrize("as_dense", [False, True])
def test_ranks_without_sparse_rows_take_part(hvd, as_dense):
    table = nn.Embedding(4, 2, sparse=True)
    hvd.broadcast_parameters(table)
    before = table.weight.detach().clone()
    optimizer = hvd.DistributedOptimizer(
        torch.optim.SparseAdam(list(table.parameters()), lr=0.1), sparse_as_dense=as_dense
    )
    for _ in range(2):
        optimizer.zero_grad()
        if hvd.rank() == 0:
            table(torch.tensor([2])).sum().backward()
        optimizer.step()
        assert table.weight.grad.is_sparse
    changed = (table.weight != before).any(dim=1).tolist()
    assert changed == [False, False, True, False]
    assert_same_everywhere(hvd, table)


@pytest.mark.ranks(2)
@pytest.mark.parametrize("overlap", [False, True])
def test_rank_that_has_never_had_a_sparse_gradient_takes_part(hvd, overlap):
    table = nn.Embedding(4, 2, sparse=True)
    hvd.broadcast_parameters(table)
    inner = torch.optim.SGD(table.parameters(), lr=0.1)
    optimizer = hvd.DistributedOptimizer(inner, overlap=overlap)
    if hvd.rank() == 0:
        table(torch.tensor([2])).sum().backward()
    optimizer.step()
    assert table.weight.grad.indices().tolist() == [[2]]
    torch.testing.assert_close(table.weight.grad.values(), torch.full((1, 2), 1 / hvd.size()))


@pytest.mark.parametrize(
    ("passes_in_no_sync", "passes_per_step"),
    [
        pytest.param(2, 1, id="no_sync"),
        pytest.param(
            0,
            2,
            id="backward_passes_per_step",
            marks=[pytest.mark.torch_api, pytest.mark.torch_version, pytest.mark.depends_on_size],
        ),
        pytest.param(1, 2, id="both"),
    ],
)
def test_accumulation_matches_one_process(hvd, passes_in_no_sync, passes_per_step):
    model = network(WIDTHS)
    optimizer = hvd.DistributedOptimizer(
        sgd(model), model.named_parameters(), backward_passes_per_step=passes_per_step
    )
    passes, steps = passes_in_no_sync + passes_per_step, 22
    for step in range(steps):
        optimizer.zero_grad()
        for index in range(passes):
            with optimizer.no_sync() if index < passes_in_no_sync else contextlib.nullcontext():
                loss_of(model, local_batch(hvd.rank(), step * passes + index)).backward()
        optimizer.step()
    assert_close(model, train_reference(range(hvd.size()), passes, steps))
    assert_same_everywhere(hvd, model)


@pytest.mark.depends_on_size
@pytest.mark.ranks(2)
def test_ranks_outside_the_process_set_train_locally(hvd):
    evens = hvd.add_process_set(range(0, hvd.size(), 2))
    model = train(hvd, process_set=evens)
    if evens.included():
        assert_close(model, train_reference(range(0, hvd.size(), 2)))
        assert_same_everywhere(hvd, model, process_set=evens)
    else:
        assert_close(model, train_reference([hvd.rank()]))
    hvd.remove_process_set(evens)


@pytest.mark.depends_on_size
@pytest.mark.depends_on_backend
@pytest.mark.ranks(2)
@pytest.mark.parametrize("groups", [None, 2])
def test_joined_ranks_are_left_out_of_the_mean(hvd, groups):
    """Rank r has r + 1 batches. Each step averages over the ranks that still have one."""
    model = network(WIDTHS)
    reference = network(WIDTHS)
    optimizer = hvd.DistributedOptimizer(sgd(model), model.named_parameters(), groups=groups)
    plain = sgd(reference)
    for step in range(hvd.rank() + 1):
        optimizer.zero_grad()
        loss_of(model, local_batch(hvd.rank(), step)).backward()
        optimizer.step()
        plain.zero_grad()
        present = range(step, hvd.size())
        for rank in present:
            (loss_of(reference, local_batch(rank, step)) / len(present)).backward()
        plain.step()
    assert_close(model, reference)
    last = hvd.join()
    hvd.broadcast_parameters(model, root_rank=last)
    assert_same_everywhere(hvd, model)


def test_gan_with_two_optimizers_stays_synchronized(hvd):
    torch.manual_seed(0)
    networks = nn.Linear(4, 6), nn.Linear(6, 1)
    optimizers = [
        hvd.DistributedOptimizer(sgd(model), model.named_parameters()) for model in networks
    ]
    hvd.broadcast_parameters(networks[0])
    hvd.broadcast_parameters(networks[1], process_set=hvd.global_process_set)
    for step in range(6):
        active = step % 2
        for model, is_active in zip(networks, (active == 0, active == 1), strict=True):
            model.requires_grad_(is_active)
        for optimizer in optimizers:
            optimizer.zero_grad()
        inputs = local_batch(hvd.rank(), step)[:, :4]
        networks[1](networks[0](inputs)).mean().backward()
        optimizers[active].step()
    for model in networks:
        assert_same_everywhere(hvd, model)


def test_compiled_module_matches_one_process(hvd):
    model = network(WIDTHS)
    reference = train_reference(range(hvd.size()), steps=3)
    optimizer = hvd.DistributedOptimizer(sgd(model), model.named_parameters(), groups=1)
    compiled = torch.compile(model, backend="aot_eager")
    for step in range(3):
        optimizer.zero_grad()
        loss_of(compiled, local_batch(hvd.rank(), step)).backward()
        optimizer.step()
    assert_close(model, reference)


# --- With the same gradients on every rank ---


@pytest.fixture
def model():
    return small_model()


def gradient_count(call):
    """Ignores the empty tensor that identifies the members of an incomplete group."""
    return sum(tensor.numel() > 0 for tensor in tensors_of(call))


def tensors_of(call):
    return call.input if isinstance(call.input, list) else [call.input]


def gradients(model):
    return [p.grad.clone() for p in model.parameters()]


def local_gradients():
    model = small_model()
    small_loss(model).backward()
    return gradients(model)


@pytest.mark.parametrize("groups", [None, 1])
@pytest.mark.parametrize("kind", ["fp16", "bf16"])
def test_compressed_gradients_keep_their_dtype(engine, hvd, model, kind, groups):
    optimizer = wrapped(
        hvd, model, compression=getattr(hvd.Compression, kind), op=hvd.Sum, groups=groups
    )
    small_loss(model).backward()
    seen = [p.grad for p in model.parameters()]
    optimizer.synchronize()
    dtype = torch.float16 if kind == "fp16" else torch.bfloat16
    sent = [t for call in engine.calls for t in tensors_of(call)]
    assert {t.dtype for t in sent} == {dtype}
    for parameter, before, local in zip(model.parameters(), seen, local_gradients(), strict=True):
        assert parameter.grad is before
        assert torch.equal(parameter.grad, (local.to(dtype) * hvd.size()).float())


def test_user_defined_compressor_is_applied(engine, hvd, model):
    class Halves(hvd.Compressor):
        @staticmethod
        def compress(tensor):
            return tensor.reshape(-1) / 2, tensor.shape

        @staticmethod
        def decompress(tensor, ctx):
            return tensor.reshape(ctx) * 2

    optimizer = wrapped(hvd, model, compression=Halves, op=hvd.Sum)
    small_loss(model).backward()
    optimizer.synchronize()
    assert all(call.input.dim() == 1 for call in engine.calls)
    for actual, local in zip(gradients(model), local_gradients(), strict=True):
        assert torch.equal(actual, local * hvd.size())


@pytest.mark.once
def test_invalid_compression_is_rejected(hvd, model):
    with pytest.raises(UsageError, match=r"has no method compress; use Compression\.none"):
        wrapped(hvd, model, compression="fp16")


def test_integer_groups_split_consecutive_parameters(engine, hvd, model):
    optimizer = wrapped(hvd, model, groups=2, gradient_predivide_factor=4.0)
    small_loss(model).backward()
    assert sorted(engine.names) == [
        "DistributedOptimizer.0.0.weight and 1 more",
        "DistributedOptimizer.0.2.weight and 1 more",
    ]
    assert {(c.prescale, c.postscale) for c in engine.calls} == {(0.25, 4.0)}
    optimizer.step()
    optimizer.zero_grad()
    small_loss(model).backward()
    assert len(engine.calls) == 4
    optimizer.step()


def test_listed_groups_are_reduced_together(engine, hvd, model):
    optimizer = wrapped(hvd, model, groups=[[model[0].weight, model[2].bias], [model[2].weight]])
    small_loss(model).backward()
    assert sorted(engine.names) == [
        "DistributedOptimizer.0.0.bias",
        "DistributedOptimizer.0.0.weight and 1 more",
        "DistributedOptimizer.0.2.weight",
    ]
    optimizer.step()


def test_group_starts_when_its_last_gradient_is_ready(engine, hvd, model):
    optimizer = wrapped(hvd, model, groups=1, backward_passes_per_step=2)
    small_loss(model).backward()
    assert engine.calls == []
    small_loss(model).backward()
    assert len(engine.calls) == 1
    optimizer.step()


@pytest.mark.ranks(2)
@pytest.mark.parametrize("overlap", [False, True])
def test_group_with_different_frozen_members_is_rejected(hvd, overlap):
    parameters = nn.ParameterList(torch.ones(2) for _ in range(2))
    inner = torch.optim.SGD(parameters, lr=1.0)
    optimizer = hvd.DistributedOptimizer(inner, groups=1, overlap=overlap)
    optimizer.step()
    parameters[hvd.rank() % 2].requires_grad_(False)
    optimizer.zero_grad()
    sum(parameters).sum().backward()
    with pytest.raises(MismatchError, match="frozen different members of this group"):
        optimizer.step()


@pytest.mark.ranks(2)
def test_groups_that_differ_between_the_ranks_are_rejected(hvd):
    a, b, c, d = parameters = nn.ParameterList(torch.ones(2) for _ in range(4))
    groups = [[a, d], [c, b]] if hvd.rank() else [[a, b], [c, d]]
    optimizer = wrapped(hvd, parameters, groups=groups, overlap=False)
    with pytest.raises(MismatchError, match=r"different groups: rank 1 has \[0, 3\], \[2, 1\]"):
        optimizer.step()


def test_group_handles_missing_frozen_and_unfrozen_parameters(engine, hvd, model):
    extra = torch.nn.Parameter(torch.ones(2))
    frozen = torch.nn.Parameter(torch.ones(2), requires_grad=False)
    inner = torch.optim.SGD([*model.parameters(), extra, frozen], lr=1.0)
    optimizer = hvd.DistributedOptimizer(
        inner, groups=[[*model.parameters(), extra, frozen]], overlap=True
    )
    small_loss(model).backward()
    assert engine.calls == []  # the gradient of extra may still arrive
    optimizer.step()
    assert [gradient_count(call) for call in engine.calls] == [5]
    assert torch.equal(extra.grad, torch.zeros(2))
    assert frozen.grad is None

    frozen.requires_grad_(True)
    optimizer.zero_grad()
    engine.calls.clear()
    (small_loss(model) + extra.sum() + frozen.sum()).backward()
    assert [gradient_count(call) for call in engine.calls] == [6]
    optimizer.step()

    frozen.requires_grad_(False)
    extra.requires_grad_(False)
    optimizer.zero_grad()
    engine.calls.clear()
    small_loss(model).backward()
    optimizer.step()
    assert [gradient_count(call) for call in engine.calls] == [4]


def test_groups_survive_a_copy(engine, hvd, model):
    model, optimizer = pickle.loads(pickle.dumps((model, wrapped(hvd, model, groups=1))))
    small_loss(model).backward()
    optimizer.step()
    assert len(engine.calls) == 1


def test_num_groups_is_deprecated(engine, hvd, model):
    with pytest.warns(DeprecationWarning, match="replaced by groups"):
        optimizer = wrapped(hvd, model, num_groups=1)
    small_loss(model).backward()
    optimizer.step()
    assert len(engine.calls) == 1


@pytest.mark.once
@pytest.mark.parametrize(
    ("groups", "message"),
    [
        (0, "groups=0 must be a positive integer"),
        (-1, "groups=-1 must be a positive integer"),
        ("ab", "lists of parameters"),
        (1.5, "groups=1.5 must be a positive integer or a list"),
        ([1], "a positive integer or a list"),
        ([[1]], r"groups\[0\] holds a int"),
    ],
)
def test_invalid_groups_are_rejected(hvd, model, groups, message):
    with pytest.raises(ValueError, match=message):
        wrapped(hvd, model, groups=groups)


@pytest.mark.once
def test_parameter_in_two_groups_is_rejected(hvd, model):
    with pytest.raises(ValueError, match="in groups twice"):
        wrapped(hvd, model, groups=[[model[0].bias], [model[0].bias]])
    with pytest.raises(ValueError, match="lists of parameters"):
        wrapped(hvd, model, groups=[model[0].bias])


def table_and_optimizer(hvd, **options):
    table = torch.nn.Embedding.from_pretrained(torch.zeros(6, 2), freeze=False, sparse=True)
    return table, wrapped(hvd, table, **options)


@pytest.mark.parametrize("as_dense", [False, True])
@pytest.mark.parametrize("op", ["Average", "Sum"])
def test_sparse_gradients_are_reduced_and_stay_sparse(engine, hvd, as_dense, op):
    table, optimizer = table_and_optimizer(hvd, op=getattr(hvd, op), sparse_as_dense=as_dense)
    for _ in range(2):
        optimizer.zero_grad()
        table(torch.tensor([1, 4, 1])).sum().backward()
        optimizer.synchronize()
        assert table.weight.grad.is_sparse
        rows = table.weight.grad.to_dense()[:, 0].tolist()
        factor = hvd.size() if op == "Sum" else 1.0
        assert rows == [0.0, 2.0 * factor, 0.0, 0.0, factor, 0.0]
        with optimizer.skip_synchronize():
            optimizer.step()
    kinds = {call.kind for call in engine.calls}
    assert len(kinds) == 1
    assert len(engine.calls) == 2


def test_missing_gradient_is_sparse_if_the_previous_one_was(engine, hvd):
    table, optimizer = table_and_optimizer(hvd)
    table(torch.tensor([0])).sum().backward()
    optimizer.step()
    optimizer.zero_grad()
    optimizer.step()
    assert [call.kind for call in engine.calls] == [engine.calls[0].kind] * 2
    assert table.weight.grad._nnz() == 0
    assert [t.shape for t in tensors_of(engine.calls[0])][:2] == [(1, 1), (1, 2)]
    assert [t.shape for t in tensors_of(engine.calls[1])][:2] == [(0, 1), (0, 2)]


def test_sparse_gradient_is_reduced_outside_its_group(engine, hvd):
    table = torch.nn.Embedding(6, 2, sparse=True)
    scale = torch.nn.Parameter(torch.ones(2))
    bias = torch.nn.Parameter(torch.ones(2))
    everything = [table.weight, scale, bias]
    inner = torch.optim.SGD(everything, lr=1.0)
    optimizer = hvd.DistributedOptimizer(inner, groups=[everything])
    (table(torch.tensor([1])) * scale + bias).sum().backward()
    optimizer.step()
    # The two dense gradients, and the table's indices, values and shape.
    assert sorted(gradient_count(call) for call in engine.calls) == [2, 3]
    assert table.weight.grad.is_sparse


@pytest.mark.once
def test_sparse_gradients_reject_max(hvd):
    table, optimizer = table_and_optimizer(hvd, op=hvd.Max)
    table(torch.tensor([1])).sum().backward()
    with pytest.raises(UsageError, match=r"weight.*op=Max"):
        optimizer.step()


def test_no_sync_accumulates(engine, hvd, model):
    optimizer = wrapped(hvd, model)
    with optimizer.no_sync():
        small_loss(model).backward()
        with optimizer.no_sync():
            small_loss(model).backward()
        small_loss(model).backward()
    assert engine.calls == []
    small_loss(model).backward()
    assert len(engine.calls) == 4
    optimizer.synchronize()
    for actual, local in zip(gradients(model), local_gradients(), strict=True):
        torch.testing.assert_close(actual, 4 * local)


def test_a_step_after_no_sync_reduces(engine, hvd, model):
    optimizer = wrapped(hvd, model)
    with contextlib.suppress(KeyError), optimizer.no_sync():
        small_loss(model).backward()
        raise KeyError
    optimizer.step()
    assert len(engine.calls) == 4
    optimizer.zero_grad()
    small_loss(model).backward()  # reduced again: the exception has ended no_sync
    assert len(engine.calls) == 8
    optimizer.step()


def test_further_pass_in_place_raises_inside_no_sync(engine, hvd, model):
    optimizer = wrapped(hvd, model, gradient_as_bucket_view=True)
    small_loss(model).backward()
    with optimizer.no_sync(), pytest.raises(UsageError, match="more than backward_passes"):
        small_loss(model).backward()
    with pytest.raises(UsageError, match="was changed between"):
        optimizer.synchronize()


@pytest.mark.filterwarnings("ignore:Using backward.. with create_graph")
def test_gradient_with_a_graph_is_rejected(engine, hvd, model):
    optimizer = wrapped(hvd, model)
    small_loss(model).backward(create_graph=True)
    with pytest.raises(UsageError, match=r"has an autograd graph.*torch\.autograd\.grad"):
        optimizer.step()
    assert engine.calls == []
    for parameter in model.parameters():
        parameter.grad = None
    parameters = list(model.parameters())
    first = torch.autograd.grad(small_loss(model), parameters, create_graph=True)
    sum(g.square().sum() for g in first).backward()  # a gradient penalty
    optimizer.step()
    assert len(engine.calls) == 4


def test_lazy_parameters_must_be_materialized_before_a_step(engine, hvd):
    model = torch.nn.LazyLinear(2)
    optimizer = wrapped(hvd, model)
    with pytest.raises(UsageError, match="lazy parameter"):
        optimizer.step()
    model(torch.ones(1, 3)).sum().backward()
    optimizer.step()
    assert len(engine.calls) == 2


def test_compiled_module_is_reduced(engine, hvd, model):
    optimizer = wrapped(hvd, model, op=hvd.Sum)
    compiled = torch.compile(model, backend="aot_eager")
    for _ in range(2):
        optimizer.zero_grad()
        small_loss(compiled).backward()
        assert len(engine.calls) == 4
        optimizer.synchronize()
        engine.calls.clear()
    for actual, local in zip(gradients(model), local_gradients(), strict=True):
        torch.testing.assert_close(actual, hvd.size() * local)
