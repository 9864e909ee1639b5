"""DistributedOptimizer: training on several ranks matches one process, and misuse is reported."""

from __future__ import annotations

import copy
import gc
import io
import pickle
import warnings
import weakref
from functools import partial

import pytest
import torch
from hora.errors import PeerFailedError, UsageError
from support.jobs.waiting import wait_until
from support.operations.rank_values import assert_same_everywhere, same_bits, seeded
from support.training.networks import assert_close, network
from support.training.small_model import small_loss, small_model, wrapped
from torch import nn

pytestmark = [pytest.mark.torch_version, pytest.mark.torch_api]

BATCH = 64
STEPS = 22
WIDTHS = 20, 32, 16, 5


@pytest.fixture(autouse=True)
def require_even_split(hvd):
    if BATCH % hvd.size():
        pytest.skip(f"{hvd.size()} ranks do not share a batch of {BATCH} evenly")


def data():
    generator = seeded(7)
    inputs = torch.randn(STEPS * BATCH, 20, generator=generator)
    return inputs, (inputs[:, :5] + inputs[:, 5:10]).argmax(1)


def batches(rank=0, size=1):
    """Yields this rank's part of each global batch."""
    inputs, labels = data()
    share = BATCH // size
    for start in range(rank * share, STEPS * BATCH, BATCH):
        yield inputs[start : start + share], labels[start : start + share]


def sgd(model):
    return torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9, weight_decay=1e-3)


def backward(model, inputs, labels):
    loss = nn.functional.cross_entropy(model(inputs), labels)
    loss.backward()
    return loss


def train(model, optimizer, samples, with_closure=False, finish=None):
    for inputs, labels in samples:
        optimizer.zero_grad()
        if with_closure:
            optimizer.step(partial(backward, model, inputs, labels))
            continue
        backward(model, inputs, labels)
        if finish is None:
            optimizer.step()
        else:
            finish(model, optimizer)
    return model


def distributed(hvd, make=sgd, **options):
    model = network(WIDTHS, nn.ReLU, seed=hvd.rank())  # different, until the broadcast
    hvd.broadcast_parameters(model)
    return model, hvd.DistributedOptimizer(make(model), model.named_parameters(), **options)


@pytest.mark.depends_on_size
@pytest.mark.depends_on_backend
@pytest.mark.parametrize("with_closure", [False, True])
def test_an_epoch_equals_one_process(hvd, with_closure):
    reference = network(WIDTHS, nn.ReLU)
    train(reference, sgd(reference), batches())
    results = []
    for _ in range(2):
        model, optimizer = distributed(hvd)
        train(model, optimizer, batches(hvd.rank(), hvd.size()), with_closure=with_closure)
        assert_same_everywhere(hvd, model)
        results.append(model)
    assert_close(results[0], reference)
    for p, q in zip(results[0].parameters(), results[1].parameters(), strict=True):
        assert same_bits(p.detach(), q.detach())


@pytest.mark.depends_on_size
@pytest.mark.parametrize("options", [{"gradient_predivide_factor": 2.0}, {"op": "Sum"}])
def test_predivide_and_sum_match_average(hvd, options):
    options = {key: hvd.Sum if value == "Sum" else value for key, value in options.items()}
    scale = 1.0 / hvd.size() if "op" in options else 1.0
    reference = network(WIDTHS, nn.ReLU)
    train(reference, sgd(reference), batches())
    model = network(WIDTHS, nn.ReLU)
    optimizer = hvd.DistributedOptimizer(sgd(model), **options)
    for inputs, labels in batches(hvd.rank(), hvd.size()):
        optimizer.zero_grad()
        (scale * nn.functional.cross_entropy(model(inputs), labels)).backward()
        optimizer.step()
    assert_close(model, reference)


@pytest.mark.depends_on_size
def test_clipping_matches_one_process(hvd):
    def clip_local(model, optimizer):
        nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        optimizer.step()

    def clip_distributed(model, optimizer):
        optimizer.synchronize()
        nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        with optimizer.skip_synchronize():
            optimizer.step()

    reference = network(WIDTHS, nn.ReLU)
    train(reference, sgd(reference), batches(), finish=clip_local)
    model, optimizer = distributed(hvd)
    train(model, optimizer, batches(hvd.rank(), hvd.size()), finish=clip_distributed)
    assert_close(model, reference)
    assert_same_everywhere(hvd, model)


def test_lbfgs_stays_identical_on_all_ranks(hvd):
    def lbfgs(model):
        return torch.optim.LBFGS(model.parameters(), max_iter=5, line_search_fn="strong_wolfe")

    model, optimizer = distributed(hvd, lbfgs)
    inputs, labels = next(batches(hvd.rank(), hvd.size()))
    losses = []

    def closure():
        optimizer.zero_grad()
        loss = nn.functional.cross_entropy(model(inputs), labels)
        loss.backward()
        return loss

    for _ in range(3):
        losses.append(float(optimizer.step(closure)))
    assert losses[-1] < losses[0]
    assert_same_everywhere(hvd, model)


def test_scheduler_runs_without_warnings(hvd):
    model, optimizer = distributed(hvd)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, STEPS)
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        for batch in batches(hvd.rank(), hvd.size()):
            train(model, optimizer, [batch])
            scheduler.step()
    assert optimizer.param_groups[0]["lr"] == pytest.approx(0.0, abs=1e-6)
    assert_same_everywhere(hvd, model)


@pytest.mark.parametrize("how", ["pickle", "deepcopy", "state_dict"])
def test_training_continues_identically_from_a_copy(hvd, how):
    samples = list(batches(hvd.rank(), hvd.size()))
    model, optimizer = distributed(hvd)
    train(model, optimizer, samples)
    expected = copy.deepcopy(model)

    model, optimizer = distributed(hvd)
    train(model, optimizer, samples[:9])
    if how == "pickle":
        model, optimizer = pickle.loads(pickle.dumps((model, optimizer)))
    elif how == "deepcopy":
        model, optimizer = copy.deepcopy((model, optimizer))
    else:
        state = copy.deepcopy((model.state_dict(), optimizer.state_dict()))
        model, optimizer = distributed(hvd)
        model.load_state_dict(state[0])
        optimizer.load_state_dict(state[1])
    train(model, optimizer, samples[9:])
    for p, q in zip(model.parameters(), expected.parameters(), strict=True):
        assert same_bits(p.detach(), q.detach())


def test_the_state_of_a_wrapped_optimizer_is_kept(hvd):
    reference = network(WIDTHS, nn.ReLU)
    optimizer = sgd(reference)
    train(reference, optimizer, list(batches())[:4])
    model = copy.deepcopy(reference)
    inner = sgd(model)
    inner.load_state_dict(copy.deepcopy(optimizer.state_dict()))
    train(reference, optimizer, list(batches())[4:])
    distributed_optimizer = hvd.DistributedOptimizer(inner)
    train(model, distributed_optimizer, list(batches(hvd.rank(), hvd.size()))[4:])
    assert_close(model, reference)


@pytest.mark.parametrize("set_to_none", [True, False])
def test_zero_grad_honors_set_to_none(hvd, set_to_none):
    model, optimizer = distributed(hvd)
    train(model, optimizer, list(batches(hvd.rank(), hvd.size()))[:1])
    optimizer.zero_grad(set_to_none=set_to_none)
    assert all((p.grad is None) == set_to_none for p in model.parameters())


@pytest.mark.depends_on_size
@pytest.mark.ranks(2)
def test_parameter_used_by_one_rank_is_updated_on_all(hvd):
    table = nn.ParameterList([torch.zeros(2) for _ in range(hvd.size() + 1)])
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(table.parameters(), lr=float(hvd.size())))
    for _ in range(2):
        optimizer.zero_grad()
        table[hvd.rank()].sum().backward()
        optimizer.step()
    expected = [[-2.0, -2.0]] * hvd.size() + [[0.0, 0.0]]
    assert [p.tolist() for p in table] == expected


@pytest.mark.depends_on_size
@pytest.mark.depends_on_backend
def test_ranks_may_run_two_models_in_different_orders(hvd):
    pairs = [distributed(hvd) for _ in range(2)]
    inputs, _ = next(batches(hvd.rank(), hvd.size()))
    order = pairs if hvd.rank() % 2 else pairs[::-1]
    for _, optimizer in pairs:
        optimizer.zero_grad()
    for model, _ in order:
        model(inputs).sum().backward()
    for _, optimizer in pairs:
        optimizer.step()
    for model, _ in pairs:
        assert_same_everywhere(hvd, model)


def test_channels_last_gradients_are_averaged(hvd):
    torch.manual_seed(0)
    model = nn.Conv2d(3, 4, 3).to(memory_format=torch.channels_last)
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=1.0))
    images = torch.full((2, 3, 5, 5), float(hvd.rank())).contiguous(
        memory_format=torch.channels_last
    )
    before = model.weight.detach().clone()
    model(images).mean().backward()
    optimizer.step()
    mean = sum(range(hvd.size())) / hvd.size()
    torch.testing.assert_close(before - model.weight, torch.full_like(before, mean / 4))


def test_bfloat16_gradients_are_averaged(hvd):
    weight = nn.Parameter(torch.zeros(4, dtype=torch.bfloat16))
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD([weight], lr=1.0))
    (weight * (hvd.rank() + 1)).sum().backward()
    optimizer.step()
    assert weight.tolist() == [-(hvd.size() + 1) / 2] * 4


@pytest.mark.ranks(2)
@pytest.mark.usefixtures("racing_script")
def test_further_pass_through_a_reduction_in_place_raises(hvd):
    weight = nn.Parameter(torch.zeros(4))
    sgd = torch.optim.SGD([weight], lr=1)
    optimizer = hvd.DistributedOptimizer(sgd, overlap=True, gradient_as_bucket_view=True)
    if weight.is_cuda:
        optimizer.step()  # forms the buckets
    (weight.sum() * hvd.rank()).backward()
    wait_until(lambda: weight.grad[-1].item() == (hvd.size() - 1) / 2, "the reduced gradient")
    if hvd.rank() == 1:
        with pytest.raises(UsageError, match=r"backward_passes_per_step=1 .* overlap=False"):
            weight.sum().backward()
    with pytest.raises(UsageError, match=r"was changed between .* overlap=False"):
        optimizer.step()
    optimizer.zero_grad()
    weight.sum().backward()
    optimizer.step()
    assert weight.tolist() == [-1] * 4


# --- The wrapper, with the same gradients on every rank ---


@pytest.fixture
def model():
    return small_model()


@pytest.fixture
def optimizer(hvd, model):
    sgd = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    return hvd.DistributedOptimizer(sgd, named_parameters=model.named_parameters(), overlap=True)


def test_gradients_are_submitted_during_the_backward_pass(engine, hvd, model, optimizer):
    for rank in range(hvd.size()):  # a backward pass that waited for the next rank would stall
        if rank == hvd.rank():
            small_loss(model).backward()
        hvd.barrier()
    optimizer.step()
    submitted = engine.names[hvd.rank() :][:4]
    assert {*submitted} == {f"DistributedOptimizer.0.{n}" for n, _ in model.named_parameters()}
    assert len(engine.calls) == 4 + hvd.size()


@pytest.mark.once
def test_step_matches_the_wrapped_optimizer(model, optimizer):
    reference = small_model()
    plain = torch.optim.SGD(reference.parameters(), lr=0.1, momentum=0.9)
    for _ in range(3):
        for m, o in ((model, optimizer), (reference, plain)):
            o.zero_grad()
            small_loss(m).backward()
            o.step()
    for actual, expected in zip(model.parameters(), reference.parameters(), strict=True):
        assert torch.equal(actual, expected)


@pytest.mark.once
def test_wrapper_shares_the_state_of_the_wrapped_optimizer(hvd, model):
    adam = torch.optim.Adam(model.parameters(), lr=0.5)
    small_loss(model).backward()
    adam.step()
    state = adam.state
    gradient = model[2].bias.grad.clone()
    optimizer = hvd.DistributedOptimizer(adam)
    assert torch.equal(model[2].bias.grad, gradient)
    assert isinstance(optimizer, torch.optim.Optimizer)
    assert optimizer.state is state
    assert len(state) == 4  # the existing state is kept
    assert optimizer.param_groups is adam.param_groups
    assert optimizer.defaults is adam.defaults
    assert optimizer.state_dict().keys() == adam.state_dict().keys()
    optimizer.load_state_dict(optimizer.state_dict())
    assert optimizer.state is adam.state
    assert "Adam" in repr(optimizer)
    with pytest.raises(AttributeError, match="no_such_thing"):
        _ = optimizer.no_such_thing


@pytest.mark.once
def test_step_hooks_run_once(model, optimizer):
    seen = []
    optimizer.register_step_pre_hook(lambda *_: seen.append("before"))
    optimizer.register_step_post_hook(lambda *_: seen.append("after"))
    small_loss(model).backward()
    optimizer.step()
    assert seen == ["before", "after"]


@pytest.mark.once
@pytest.mark.parametrize("wrap_first", [True, False])
def test_learning_rate_schedulers_accept_the_wrapper(hvd, model, wrap_first):
    sgd = torch.optim.SGD(model.parameters(), lr=1.0)
    optimizer = hvd.DistributedOptimizer(sgd)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer if wrap_first else sgd, 1, gamma=0.5)
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        for _ in range(2):
            optimizer.zero_grad()
            small_loss(model).backward()
            optimizer.step()
            scheduler.step()
    assert optimizer.param_groups[0]["lr"] == 0.25
    torch.optim.lr_scheduler.OneCycleLR(optimizer, max_lr=1.0, total_steps=5, cycle_momentum=False)


def saved_and_loaded(pair):
    file = io.BytesIO()
    torch.save(pair, file)
    file.seek(0)
    return torch.load(file, weights_only=False)


@pytest.mark.parametrize(
    "copied",
    [lambda pair: pickle.loads(pickle.dumps(pair)), saved_and_loaded, copy.deepcopy],
    ids=["pickle", "torch.save", "deepcopy"],
)
def test_copies_reduce_under_their_own_names(engine, model, optimizer, copied):
    small_loss(model).backward()
    optimizer.step()
    reference, copied_optimizer = copied((model, optimizer))
    engine.calls.clear()
    copied_optimizer.zero_grad()
    small_loss(reference).backward()
    copied_optimizer.step()
    assert sorted(engine.names) == sorted(
        f"DistributedOptimizer.1.{name}" for name, _ in model.named_parameters()
    )
    assert len(copied_optimizer.state) == 4
    engine.calls.clear()
    optimizer.zero_grad()
    small_loss(model).backward()
    optimizer.step()
    assert all(name.startswith("DistributedOptimizer.0.") for name in engine.names)


def test_unused_copy_takes_no_sequence_number(engine, hvd, model, optimizer):
    copy.deepcopy(optimizer)
    other = small_model()
    second = hvd.DistributedOptimizer(torch.optim.SGD(other.parameters(), lr=1.0))
    small_loss(other).backward()
    second.step()
    assert all(name.startswith("DistributedOptimizer.1.") for name in engine.names)


def test_two_optimizers_may_have_parameters_of_the_same_name(engine, hvd):
    models = [small_model(), small_model()]
    optimizers = [wrapped(hvd, m) for m in models]
    (small_loss(models[0]) + small_loss(models[1])).backward()
    assert len(set(engine.names)) == 8
    for optimizer in optimizers:
        optimizer.step()


def test_model_does_not_keep_a_deleted_optimizer_alive(engine, hvd, model):
    optimizer = wrapped(hvd, model)
    alive = weakref.ref(optimizer)
    del optimizer
    gc.collect()
    assert alive() is None
    small_loss(model).backward()
    assert engine.calls == []


def test_gradients_are_reduced_after_the_last_backward_pass(engine, hvd, model):
    optimizer = wrapped(hvd, model, backward_passes_per_step=2)
    for _ in range(2):
        optimizer.zero_grad()
        small_loss(model).backward()
        assert engine.calls == []
        small_loss(model).backward()
        assert len(engine.calls) == 4
        optimizer.step()
        engine.calls.clear()
    optimizer.set_backward_passes_per_step(1)
    small_loss(model).backward()
    assert len(engine.calls) == 4
    optimizer.step()


@pytest.mark.once
@pytest.mark.parametrize("op", ["x", [1], 6])
def test_invalid_op_is_rejected(hvd, model, op):
    with pytest.raises(UsageError, match="is invalid; expected Average, Sum"):
        wrapped(hvd, model, op=op)


@pytest.mark.once
@pytest.mark.parametrize("factor", ["x", 0, float("nan")])
def test_invalid_predivide_factor_is_rejected(hvd, model, factor):
    with pytest.raises(UsageError, match=f"gradient_predivide_factor={factor!r} must be"):
        wrapped(hvd, model, gradient_predivide_factor=factor)


def test_zero_grad_raises_while_gradients_are_reduced_in_place(engine, hvd, model):
    optimizer = wrapped(hvd, model, gradient_as_bucket_view=True)
    small_loss(model).backward()
    with pytest.raises(
        UsageError, match=r"zero_grad.*before step.*synchronize\(\) first.*overlap=False"
    ):
        optimizer.zero_grad()
    optimizer.synchronize()
    optimizer.zero_grad(set_to_none=False)
    assert all(p.grad.count_nonzero() == 0 for p in model.parameters())
    optimizer.zero_grad(set_to_none=True)
    assert all(p.grad is None for p in model.parameters())


def test_clipping_after_synchronize_applies_to_the_step(engine, hvd, model):
    optimizer = wrapped(hvd, model, op=hvd.Sum)
    small_loss(model).backward()
    optimizer.synchronize()
    optimizer.synchronize()  # a second one must not add the gradients up again
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1e-3)
    before = [p.detach().clone() for p in model.parameters()]
    with optimizer.skip_synchronize():
        optimizer.step()
    assert len(engine.calls) == 4
    moved = sum((p - q).square().sum() for p, q in zip(model.parameters(), before, strict=True))
    assert moved.sqrt().item() == pytest.approx(1e-3, rel=1e-3)


def test_step_after_synchronize_reduces_once(engine, hvd, model, optimizer):
    small_loss(model).backward()
    optimizer.synchronize()
    with pytest.warns(UserWarning, match="without optimizer.skip_synchronize"):
        optimizer.step()
    assert len(engine.calls) == 4
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        for _ in range(2):
            optimizer.zero_grad()
            small_loss(model).backward()
            optimizer.step()
    assert len(engine.calls) == 12


@pytest.mark.parametrize(
    "change",
    [
        lambda model: torch.nn.utils.clip_grad_norm_(model.parameters(), 1e-3),
        lambda model: model.zero_grad(),
        lambda model: setattr(model[0].bias, "grad", torch.zeros(3)),
        lambda model: setattr(model[0].bias.grad, "data", torch.zeros(3)),
    ],
)
def test_modifying_gradients_that_are_reduced_in_place_raises(engine, hvd, model, change):
    optimizer = wrapped(hvd, model, gradient_as_bucket_view=True)
    small_loss(model).backward()
    change(model)
    with pytest.raises(UsageError, match="changed between"):
        optimizer.step()
    optimizer.zero_grad()  # nothing is left in flight


def test_parameters_without_a_gradient_contribute_zeros(engine, hvd, model):
    unused = torch.nn.Parameter(torch.ones(2))
    frozen = torch.nn.Parameter(torch.ones(2), requires_grad=False)
    optimizer = hvd.DistributedOptimizer(
        torch.optim.SGD([*model.parameters(), unused, frozen], lr=1.0), overlap=True
    )
    small_loss(model).backward()
    optimizer.step()
    assert len(engine.calls) == 5
    assert torch.equal(unused.grad, torch.zeros(2))
    assert frozen.grad is None
    frozen.requires_grad_(True)
    optimizer.zero_grad()
    engine.calls.clear()
    (frozen.sum() + small_loss(model)).backward()
    assert len(engine.calls) == 5  # the unfrozen parameter has a hook
    optimizer.step()


def test_closure_reduces_gradients_and_loss(engine, model, optimizer):
    calls = []

    def closure():
        optimizer.zero_grad()
        loss = small_loss(model)
        loss.backward()
        calls.append(loss.item())
        return loss

    assert optimizer.step(closure).item() == pytest.approx(calls[0])
    assert len(engine.calls) == 5  # four gradients and the loss


def test_lbfgs_reduces_after_each_evaluation(engine, hvd, model):
    optimizer = hvd.DistributedOptimizer(
        torch.optim.LBFGS(model.parameters(), max_iter=4, line_search_fn="strong_wolfe")
    )
    losses = []

    def closure():
        optimizer.zero_grad()
        loss = small_loss(model)
        loss.backward()
        losses.append(loss.item())
        return loss

    optimizer.step(closure)
    assert len(losses) > 1
    assert len(engine.calls) == 5 * len(losses)
    assert small_loss(model).item() < losses[0]


def test_predivide_factor_sets_prescale_and_postscale(engine, hvd, model):
    optimizer = wrapped(hvd, model, gradient_predivide_factor=4.0)
    small_loss(model).backward()
    optimizer.step()
    assert {(c.prescale, c.postscale) for c in engine.calls} == {(0.25, 4.0)}
    with pytest.raises(UsageError, match="Average"):
        wrapped(hvd, model, op=hvd.Sum, gradient_predivide_factor=2.0)


@pytest.mark.once
def test_invalid_constructor_arguments_are_rejected(hvd, model):
    def plain():
        return torch.optim.SGD(model.parameters(), lr=1.0)

    pairs = list(model.named_parameters())
    with pytest.raises(ValueError, match=r"more than once: 0\.weight"):
        hvd.DistributedOptimizer(plain(), [*pairs, pairs[0]])
    with pytest.raises(ValueError, match=r"does not name 1 of .* 4 .*\(3, 4\)"):
        hvd.DistributedOptimizer(plain(), pairs[1:])
    with pytest.raises(ValueError, match="pairs"):
        hvd.DistributedOptimizer(plain(), model.parameters())
    with pytest.raises(UsageError, match="only once"):
        hvd.DistributedOptimizer(hvd.DistributedOptimizer(plain()))
    with pytest.raises(TypeError, match="missing"):
        hvd.DistributedOptimizer()
    with pytest.raises(UsageError, match="not Sequential"):
        hvd.DistributedOptimizer(model)
    with pytest.raises(UsageError, match="backward_passes_per_step=0"):
        hvd.DistributedOptimizer(plain(), backward_passes_per_step=0)


def test_positional_arguments_match_horovod(engine, hvd, model):
    sgd = torch.optim.SGD(model.parameters(), lr=1.0)
    names = model.named_parameters()
    everyone = hvd.global_process_set
    args = (sgd, names, hvd.Compression.none, 2, hvd.Sum, 1.0, 0, 2, True, everyone)
    optimizer = hvd.DistributedOptimizer(*args, overlap=True)
    assert optimizer.backward_passes_per_step == 2
    assert optimizer.process_set is everyone
    small_loss(model).backward()
    assert engine.calls == []
    small_loss(model).backward()
    assert [call.reduce_op for call in engine.calls] == [hvd.Sum, hvd.Sum]  # two groups
    optimizer.step()


@pytest.mark.once
def test_parameter_names_attribute_matches_horovod(hvd, model, optimizer):
    assert optimizer._parameter_names == {p: name for name, p in model.named_parameters()}


def test_only_members_of_the_process_set_reduce(engine, hvd, model):
    sets = [hvd.add_process_set([rank]) for rank in range(hvd.size())]
    included = sets[hvd.rank()]
    excluded = sets[hvd.rank() - 1]
    engine.calls.clear()
    reference = small_model()
    inside = hvd.DistributedOptimizer(
        torch.optim.SGD(model.parameters(), lr=0.1), process_set=included
    )
    outside = hvd.DistributedOptimizer(
        torch.optim.SGD(reference.parameters(), lr=0.1), process_set=excluded
    )
    for m, optimizer in ((model, inside), (reference, outside)):
        small_loss(m).backward()
        optimizer.step()
        optimizer.zero_grad()
    assert {(call.process_set, call.name[:21]) for call in engine.calls} == {
        (included.process_set_id, "DistributedOptimizer.")
    }
    assert outside.step(lambda: 3.5) == 3.5
    assert len(engine.calls) == 4
    for p, q in zip(model.parameters(), reference.parameters(), strict=True):
        assert torch.equal(p, q)
    with pytest.raises(UsageError, match="add_process_set"):
        hvd.DistributedOptimizer(inside._inner, process_set=hvd.ProcessSet([0, 1]))


def _optimizers():
    found = [
        getattr(torch.optim, name)
        for name in dir(torch.optim)
        if isinstance(getattr(torch.optim, name), type) and name not in ("Optimizer", "SparseAdam")
    ]
    return [kind for kind in found if issubclass(kind, torch.optim.Optimizer)]


@pytest.mark.once
@pytest.mark.parametrize("kind", _optimizers(), ids=lambda kind: kind.__name__)
def test_every_pytorch_optimizer_can_be_wrapped(hvd, kind):
    weight = torch.nn.Parameter(torch.ones(3, 2))  # Muon takes matrices only
    reference = torch.nn.Parameter(torch.ones(3, 2))
    optimizer = hvd.DistributedOptimizer(kind([weight], lr=0.1))
    plain = kind([reference], lr=0.1)

    def closure(parameter, optimizer):
        optimizer.zero_grad()
        loss = (parameter * parameter).sum()
        loss.backward()
        return loss

    for _ in range(2):
        optimizer.step(lambda: closure(weight, optimizer))
        plain.step(lambda: closure(reference, plain))
        hvd.broadcast_optimizer_state(optimizer, root_rank=0)
    assert torch.equal(weight, reference)
    assert copy.deepcopy(optimizer).state_dict().keys() == plain.state_dict().keys()


def test_added_param_group_is_reduced(engine, optimizer, model):
    more = torch.nn.Parameter(torch.ones(1))
    optimizer.add_param_group({"params": [more], "lr": 0.0})
    (small_loss(model) + more.sum()).backward()
    optimizer.step()
    assert "DistributedOptimizer.0.group1.param0" in engine.names


@pytest.mark.parametrize("options", [{}, {"groups": 1}, {"overlap": False}], ids=str)
def test_peer_failure_leaves_nothing_pending(engine, hvd, model, options):
    optimizer = wrapped(hvd, model, **options)

    def step():
        assert not optimizer._reducer.pending
        optimizer.zero_grad()
        small_loss(model).backward()
        optimizer.step()

    def fail(_):  # when the last layer's gradients are already pending
        engine.failure = PeerFailedError("rank 1 is gone")

    with model[0].weight.register_hook(fail), pytest.raises(PeerFailedError):
        step()
    engine.failure = None
    hvd.barrier()
    hvd.shutdown()
    hvd.init()
    engine.calls.clear()
    step()
    assert len(engine.calls) == options.get("groups", 4)
