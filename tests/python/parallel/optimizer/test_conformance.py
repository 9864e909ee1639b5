"""The contract of ``DistributedOptimizer`` and ``wrap_optimizer``, for every strategy and codec.

To test a new algorithm, add it to ``CASES``. The reference is a plain optimizer in one process.
"""

from __future__ import annotations

import io
import math
import warnings
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from typing import NamedTuple

import hora.torch as hvd
import pytest
import torch
from hora.errors import DivergenceWarning
from support.operations.rank_values import same_bits
from support.training.networks import assert_close
from torch import nn

pytestmark = [
    pytest.mark.cpu_only("the expected values are computed on the CPU"),
    pytest.mark.usefixtures("servers"),
    pytest.mark.filterwarnings("error::hora.errors.DivergenceWarning"),
]

ALWAYS = {"min_numel": 1, "inside_hosts": True}
NESTEROV = partial(torch.optim.SGD, lr=0.7, momentum=0.5, nesterov=True)
SHAPE = 8, 6


class Case(NamedTuple):
    options: Callable[[], dict]  # a function, because ParameterServer() needs running servers
    synchronize: str  # "averages", "raises" or "warns"
    is_exact: bool = False  # equals plain averaging
    is_deterministic: bool = True
    uses_wrap_optimizer: bool = False

    def distribute(self, optimizer, model, **options):
        options = self.options() | options
        if self.uses_wrap_optimizer:
            return hvd.wrap_optimizer(optimizer, model, **options)
        return hvd.DistributedOptimizer(optimizer, model.named_parameters(), **options)


def compressed(compression):
    return Case(lambda: {"compression": compression}, "averages")


def local(make, *, is_exact=False, is_deterministic=True, **options):
    return Case(lambda: {"algorithm": make(), **options}, "raises", is_exact, is_deterministic)


def unbalanced(rank, size, round_index):
    """A ring in which the ranks send different weights, so that the push-sum masses differ."""
    source = (rank - 1) % size
    return {(rank + 1) % size: 0.5 / (1 + rank % 2)}, {source: 0.5 / (1 + source % 2)}


CASES = {
    "AllReduce": Case(dict, "averages", is_exact=True),
    "overlap": Case(lambda: {"overlap": True}, "averages", is_exact=True),
    "bucket views": Case(lambda: {"gradient_as_bucket_view": True}, "averages", is_exact=True),
    "step_in_backward": Case(lambda: {"step_in_backward": True}, "raises", is_exact=True),
    "ShardedUpdate": Case(lambda: {"algorithm": hvd.ShardedUpdate()}, "averages", is_exact=True),
    "ShardedUpdate, Int8": Case(
        lambda: {"algorithm": hvd.ShardedUpdate(), "compression": hvd.Int8(**ALWAYS)}, "averages"
    ),
    "Adasum": Case(lambda: {"op": hvd.Adasum}, "warns"),
    "Compression.fp16": compressed(hvd.Compression.fp16),
    "Compression.bf16": compressed(hvd.Compression.bf16),
    "BF16": compressed(hvd.BF16(**ALWAYS)),
    "FP16": compressed(hvd.FP16(**ALWAYS)),
    "Int8": compressed(hvd.Int8(warmup=2, **ALWAYS)),
    "Int4": compressed(hvd.Int4(**ALWAYS)),
    "OneBit": compressed(hvd.OneBit(**ALWAYS)),
    "TopK": compressed(hvd.TopK(share=0.5, **ALWAYS)),
    "PowerSGD": Case(lambda: {"algorithm": hvd.PowerSGD(rank=2, min_rate=1)}, "averages"),
    "PowerSGD, full rank": Case(
        lambda: {"algorithm": hvd.PowerSGD(rank=8, min_rate=0)}, "averages", is_exact=True
    ),
    "LocalSGD(1)": local(partial(hvd.LocalSGD, 1), is_exact=True),
    "LocalSGD, overlap": local(partial(hvd.LocalSGD, 3, overlap=2)),
    "LocalSGD, TopK": local(partial(hvd.LocalSGD, 3), compression=hvd.TopK(share=0.5, **ALWAYS)),
    "DiLoCo": local(partial(hvd.LocalSGD, 3, NESTEROV)),
    "DiLoCo, streaming": local(partial(hvd.LocalSGD, 3, NESTEROV, overlap=2, fragments=2)),
    "Gossip(full)": local(partial(hvd.Gossip, "full"), is_exact=True),
    "Gossip, overlap": local(partial(hvd.Gossip, "one-peer exp2", every=2, overlap=True)),
    "Gossip, push-sum": local(partial(hvd.Gossip, unbalanced)),
    "Gossip, Int8": local(partial(hvd.Gossip, "ring"), compression=hvd.Int8(**ALWAYS)),
    # Servers add the pushes in the order of arrival.
    "servers": local(hvd.ParameterServer, is_exact=True, is_deterministic=False),
    "servers, delta": local(
        partial(hvd.ParameterServer, push="delta"), is_exact=True, is_deterministic=False
    ),
    "servers, TopK": local(
        hvd.ParameterServer, is_deterministic=False, compression=hvd.TopK(share=0.5, **ALWAYS)
    ),
    "servers, stale": local(partial(hvd.ParameterServer, staleness=2), is_deterministic=False),
}
# wrap_optimizer accepts every option that averages the gradients, except PowerSGD.
CASES |= {
    "wrap_optimizer" if name == "AllReduce" else f"wrap_optimizer, {name}": case._replace(
        uses_wrap_optimizer=True
    )
    for name, case in CASES.items()
    if case.synchronize == "averages" and not name.startswith("PowerSGD")
}


def tier_marks(name):
    """`make test` omits the variants, whose names contain a comma. `make ci` omits some of them."""
    call, _, variant = name.partition(", ")
    if call == "wrap_optimizer" and variant not in ("", "overlap", "ShardedUpdate", "Int8"):
        return [pytest.mark.full]
    return [pytest.mark.extended] if variant else []


def cases(condition=lambda name, case: True):
    """Parametrizes a test."""
    selected = [
        pytest.param(case, id=name, marks=tier_marks(name))
        for name, case in CASES.items()
        if condition(name, case)
    ]
    return pytest.mark.parametrize("case", selected)


def target(rank, step, shape=SHAPE):
    """Returns a rank's data: 1 with noise."""
    generator = torch.Generator().manual_seed(1000 * step + rank)
    return 1 + 0.1 * torch.randn(shape, generator=generator)


class Training:
    """Moves a matrix and a vector from 0 toward the targets. Without a case, on one process."""

    def __init__(self, case, dtype=torch.float32, momentum=0.5, **options):
        zeros = {"matrix": torch.zeros(SHAPE, dtype=dtype), "vector": torch.zeros(3, dtype=dtype)}
        self.model = nn.ParameterDict(zeros)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.2, momentum=momentum)
        self.ranks = range(hvd.size())
        if case is not None:
            self.optimizer = case.distribute(self.optimizer, self.model, **options)
            self.ranks = [hvd.rank()]
        self.steps = 0

    def loss(self):
        total = 0
        for parameter in self.model.values():
            for rank in self.ranks:
                wanted = target(rank, self.steps, parameter.shape)
                difference = parameter - (wanted * (1 + 2j) if parameter.is_complex() else wanted)
                total = total + difference.abs().square().sum() / 2
        return total / len(self.ranks)

    def run(self, steps, factor=1.0, after_step=lambda training: None):
        for _ in range(steps):
            self.optimizer.zero_grad()
            (self.loss() * factor).backward()
            self.optimizer.step()
            self.steps += 1
            after_step(self)
        return self

    def flush(self):
        self.optimizer.flush()
        assert same_bits(hvd.broadcast(self.values(), 0), self.values())
        return self

    def values(self):
        flat = torch.cat([parameter.detach().flatten() for parameter in self.model.values()])
        return torch.view_as_real(flat).flatten() if flat.is_complex() else flat.float()

    def assert_converges(self, steps=30):
        """Trains on and checks that the parameters reach the mean target."""
        values = self.run(steps).flush().values()
        expected = torch.tensor([1.0, 2.0] if self.model["vector"].is_complex() else [1.0])
        assert (values.view(-1, len(expected)) - expected).abs().mean() < 0.2, values


# --- synchronous settings equal plain averaging ---


@pytest.mark.depends_on_size
@cases(lambda name, case: case.is_exact)
def test_every_step_equals_plain_averaging_also_around_flushes(case):
    training = Training(case)
    reference = Training(None)
    for step in range(7):
        assert_close(training.run(1).values(), reference.run(1).values())
        if step % 3 == 1:
            assert_close(training.flush().values(), reference.values())


@pytest.mark.ranks(2)
def test_synchronous_servers_wait_for_a_rank_that_pauses_after_flush(monkeypatch):
    """Rank 0 does not step, so rank 1 must not get past its own step."""
    monkeypatch.setenv("HORA_STALL_ABORT_SECONDS", "1")
    training = Training(CASES["servers"]).run(1).flush()
    if hvd.rank() == 1:
        with pytest.raises(hvd.StallError, match="waiting for rank 0"):
            training.run(1)
    hvd.barrier()


# --- synchronize() ---


def clipped_step(training, scaler, *, synchronizes):
    optimizer = training.optimizer
    optimizer.zero_grad()
    scaler.scale(training.loss()).backward()
    if synchronizes:
        optimizer.synchronize()
    scaler.unscale_(optimizer)
    norm = nn.utils.clip_grad_norm_(training.model.parameters(), 1.0)
    with optimizer.skip_synchronize() if synchronizes else nullcontext():
        scaler.step(optimizer)
    scaler.update()
    training.steps += 1
    return norm.view(1)


@cases(lambda name, case: case.synchronize == "averages")
@pytest.mark.parametrize("recipe", ["synchronize", "synchronize, GradScaler", "GradScaler"])
def test_clipping_sees_the_averaged_gradients(case, recipe):
    training = Training(case)
    reference = Training(None)
    options = {"init_scale": 4.0, "growth_interval": 2, "enabled": "GradScaler" in recipe}
    scaler, reference_scaler = (torch.amp.GradScaler("cpu", **options) for _ in range(2))
    for _ in range(4):
        norm = clipped_step(training, scaler, synchronizes="synchronize" in recipe)
        expected = clipped_step(reference, reference_scaler, synchronizes=False)
        assert same_bits(hvd.broadcast(norm, 0), norm)
        torch.testing.assert_close(norm, expected, rtol=1e-5 if case.is_exact else 0.5, atol=0)
    assert_close(training.flush().values(), reference.values(), 1e-5 if case.is_exact else 0.2)


@cases(lambda name, case: case.synchronize != "averages")
def test_synchronize_reports_that_there_is_no_averaged_gradient(case):
    training = Training(case)
    training.loss().backward()
    expectation = pytest.raises(hvd.UsageError, match=r"synchronize\(\)")
    if case.synchronize == "warns":
        expectation = pytest.warns(RuntimeWarning, match="this rank's own gradient")
    with expectation:
        training.optimizer.synchronize()
    training.optimizer.step()
    training.flush()


# --- parameters that the script changes ---


def load_fives(training):
    state = training.model.state_dict()
    training.model.load_state_dict({name: torch.full_like(state[name], 5) for name in state})


@cases()
@pytest.mark.parametrize("steps", [1, 2])
@pytest.mark.parametrize("flushes", [False, True])
def test_loaded_weights_are_kept(case, steps, flushes):
    """Zero gradients leave no momentum and no residual that could move the weights."""
    training = Training(case).run(steps + 2, factor=0)
    if flushes:
        training.flush()
    load_fives(training)
    values = training.run(8, factor=0).flush().values()
    assert_close(values, torch.full_like(values, 5))


@cases(lambda name, case: name != "Gossip, push-sum")  # its mean is exact only in the limit
@pytest.mark.parametrize("steps", [3, 4])
def test_flush_keeps_weights_that_were_loaded_during_training(case, steps):
    training = Training(case).run(steps)
    load_fives(training)
    values = training.flush().values()
    assert_close(values, torch.full_like(values, 5))


@cases()
def test_clamped_parameters_stay_in_range(case):
    def clamp(training):
        for parameter in training.model.values():
            parameter.data.clamp_(max=0.5)

    training = Training(case).run(12, after_step=clamp)
    if case.is_exact:
        assert_close(training.values(), Training(None).run(12, after_step=clamp).values())
    values = training.flush().values()
    assert_close(values, torch.full_like(values, 0.5), 0.15)


@cases(lambda name, case: case.is_exact)
def test_change_in_every_step_is_applied_once(case):
    def decay(training):
        training.model["matrix"].data.mul_(0.5)

    actual = Training(case).run(4, after_step=decay).flush().values()
    assert_close(actual, Training(None).run(4, after_step=decay).values())


# --- flush(), join() and the broadcasts at any step ---


def broadcast_all(training, root):
    hvd.broadcast_parameters(training.model, root)
    hvd.broadcast_optimizer_state(training.optimizer, root)
    training.steps = hvd.broadcast_object(training.steps, root)


@cases()
def test_flush_and_broadcasts_are_safe_at_every_step(case):
    training = Training(case)
    actions = [
        training.flush,
        lambda: hvd.broadcast_parameters(training.model, hvd.size() - 1),
        lambda: hvd.broadcast_optimizer_state(training.optimizer, 0),
        lambda: broadcast_all(training, 0),
        lambda: None,
    ]
    for action in 3 * actions:  # each action meets each phase of a period of 3 steps
        action()
        training.run(1)
    training.assert_converges(6)


@cases()
def test_flush_is_safe_between_backward_and_step(case):
    training = Training(case).run(3)
    training.optimizer.zero_grad()
    training.loss().backward()
    training.optimizer.flush()
    hvd.broadcast_optimizer_state(training.optimizer, 0)
    training.optimizer.step()
    training.flush()
    if case.is_exact and case.synchronize == "averages":
        assert_close(training.values(), Training(None).run(4).values())


@pytest.mark.depends_on_size
@pytest.mark.ranks(2)
@cases()
def test_join_is_safe_at_every_step(case):
    """Rank 0 runs out of data early: first before its first step."""
    training = Training(case)
    for steps_of_rank_0 in (0, 1, 3, 5):
        training.run(steps_of_rank_0 if hvd.rank() == 0 else 5)
        if hvd.rank() != 0 and steps_of_rank_0 == 1:
            training.optimizer.flush()
        hvd.join()
        broadcast_all(training, hvd.size() - 1)
    training.assert_converges(6)


@pytest.mark.ranks(2)
@cases(lambda name, case: case.synchronize == "raises" and name != "step_in_backward")
def test_flush_after_join_needs_no_broadcast(case):
    training = Training(case)
    for steps_of_rank_0 in (0, 2):
        training.run(steps_of_rank_0 if hvd.rank() == 0 else 7)
        hvd.join()
        assert training.flush().values().mean() > 0.3
    training.assert_converges(12)


@pytest.mark.depends_on_size
@pytest.mark.ranks(2)
@cases(lambda name, case: case.is_exact and name != "Gossip(full)")  # a joined rank keeps mixing
def test_average_excludes_a_rank_that_has_joined(case):
    training = Training(case, momentum=0).run(2)
    reference = Training(None, momentum=0).run(2)
    reference.ranks = range(1, hvd.size())
    if hvd.rank() != 0:
        training.run(3)
    hvd.join()
    broadcast_all(training, 1)
    reference.run(3).ranks = range(hvd.size())
    assert_close(training.run(2).flush().values(), reference.run(2).values())


# --- kinds of gradients ---


@cases()
def test_training_recovers_from_zero_gradients(case):
    """The first rows never have a gradient, like the padding rows of an embedding."""
    training = Training(case)
    assert not training.run(4, factor=0).flush().values().any()
    training.model["matrix"].register_hook(lambda grad: grad * (torch.arange(8) > 1)[:, None])
    matrix = training.run(30).flush().model["matrix"].detach()
    assert (matrix[2:] - 1).abs().mean() < 0.2


@cases()
@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.complex64], ids=str)
def test_half_precision_and_complex_parameters_converge(case, dtype):
    Training(case, dtype).assert_converges()


@cases(lambda name, case: name != "Adasum")  # which does not compute the mean
@pytest.mark.parametrize("shape", [(80_000,), (400, 200)], ids=str)
def test_float16_gradients_whose_sum_overflows_are_applied(case, shape):
    weight = nn.Parameter(torch.zeros(shape, dtype=torch.float16))
    optimizer = case.distribute(torch.optim.SGD([weight], lr=0.25), nn.ParameterList([weight]))
    for _ in range(2):
        optimizer.zero_grad()
        weight.float().sum().backward()
        optimizer.step()
    optimizer.flush()
    assert weight.float().mean().item() == pytest.approx(-0.5, abs=0.01 if case.is_exact else 0.3)


@cases()
def test_sparse_gradients_converge(case):
    table = nn.Embedding.from_pretrained(torch.zeros(SHAPE), freeze=False, sparse=True)
    optimizer = case.distribute(torch.optim.SGD(table.parameters(), lr=0.4), table)
    for step in range(30):
        optimizer.zero_grad()
        rows = torch.tensor([1, 2, 3 + (step + hvd.rank()) % 2])
        ((table(rows) - 1).square().sum() / 2).backward()
        optimizer.step()
    optimizer.flush()
    weight = table.weight.detach()
    assert same_bits(hvd.broadcast(weight, 0), weight)
    assert (weight[1:5] - 1).abs().mean() < 0.1
    assert not weight[5:].any()


@cases()
def test_gradient_that_is_not_finite_is_applied_or_reported(case):
    training = Training(case).run(2)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        training.run(1, factor=math.nan if hvd.rank() == 0 else 1).run(3).optimizer.flush()
    reports = hvd.allgather_object([str(warning.message) for warning in caught])
    if training.values().isfinite().all():
        assert len(reports[0]) == 1
        assert "skipped a step" in reports[0][0]
        assert "'matrix' is not finite" in reports[0][0]
        training.assert_converges()


@pytest.mark.filterwarnings("error")
@cases(lambda name, case: name != "step_in_backward")  # which rejects GradScaler
def test_grad_scaler_skips_an_overflow_without_a_warning(case):
    training = Training(case)
    scaler = torch.amp.GradScaler("cpu", init_scale=16.0, growth_interval=7)
    for step in range(30):
        training.optimizer.zero_grad()
        factor = math.inf if step in (0, 5) and hvd.rank() == 0 else 1
        scaler.scale(training.loss() * factor).backward()
        scaler.step(training.optimizer)
        scaler.update()
    training.assert_converges(0)


# --- a resumed run equals an uninterrupted one ---


def save(*objects):
    file = io.BytesIO()
    torch.save([each.state_dict() for each in objects], file)
    return file.getvalue()


def load(data, *objects):
    for each, state in zip(objects, torch.load(io.BytesIO(data), weights_only=True), strict=True):
        each.load_state_dict(state)


@cases(lambda name, case: name != "servers, stale")  # whose result depends on timing
def test_resumed_run_equals_an_uninterrupted_one(case):
    expected = Training(case).run(8).flush().values()
    training = Training(case)
    saved = []
    for _ in range(5):
        saved.append(save(training.run(1).model, training.optimizer))
    results = [training.run(3).flush().values()]
    for steps in (3, 4, 5):  # every phase of a period
        resumed = Training(case) if steps < 5 else training.run(1)  # a restart or a rollback
        load(saved[steps - 1], resumed.model, resumed.optimizer)
        resumed.steps = steps
        results.append(resumed.run(8 - steps).flush().values())
    for result in results:
        assert_close(result, expected, 0 if case.is_deterministic else 1e-5)


@pytest.mark.parametrize("synchronizes", [False, True])
def test_power_sgd_resumes_exactly_while_the_loss_scale_changes(synchronizes):
    def start():
        return Training(CASES["PowerSGD"]), torch.amp.GradScaler("cpu", growth_interval=2)

    def run(training, scaler, steps):
        is_explicit = synchronizes or not scaler.is_enabled()
        for _ in range(steps):
            clipped_step(training, scaler, synchronizes=is_explicit)
        return training.values()

    training, scaler = start()
    run(training, scaler, 2)
    data = save(training.model, training.optimizer, scaler)
    resumed, resumed_scaler = start()
    load(data, resumed.model, resumed.optimizer, resumed_scaler)
    resumed.steps = 2
    expected = run(training, scaler, 3)
    assert same_bits(run(resumed, resumed_scaler, 3), expected)
    assert_close(expected, run(start()[0], torch.amp.GradScaler("cpu", enabled=False), 5))


# --- replicas that differ ---


def promises_equal_parameters(name, case):
    return not name.startswith(("Gossip", "servers"))  # these converge from any start


@pytest.mark.ranks(2)
@cases(promises_equal_parameters)
def test_missing_broadcast_is_reported_once(case):
    training = Training(case)
    if hvd.rank() == 1:
        training.model["vector"].data[1] = 0.5
    message = r"parameter 'vector' on rank 1 differs from that on rank 0 \(1 of [12] parameters"
    with pytest.warns(DivergenceWarning, match=message) as caught:
        training.run(12)
    assert len(caught) == 1


@pytest.mark.ranks(2)
def test_replicas_are_compared_at_powers_of_two():
    training = Training(CASES["AllReduce"]).run(4)
    if hvd.rank() == 1:
        training.model["matrix"].data[0, 0] += 1
    training.run(3)
    with pytest.warns(DivergenceWarning, match="'matrix'"):
        training.run(1)


@pytest.mark.ranks(2)
def test_missing_broadcast_after_join_is_reported():
    training = Training(CASES["AllReduce"]).run(2 + 3 * hvd.rank())
    hvd.join()
    with pytest.warns(DivergenceWarning, match=r"after join\(\)"):
        training.run(1)
    training.run(4)


@pytest.mark.ranks(2)
def test_replica_check_adds_one_operation_per_power_of_two_and_can_be_disabled():
    def count_operations(**options):
        training = Training(CASES["AllReduce"], **options)
        before = hvd.metrics()["submitted"]
        training.run(40)
        return hvd.metrics()["submitted"] - before

    assert count_operations() - count_operations(check_replicas=False) == 6
    training = Training(CASES["AllReduce"], check_replicas=False)
    training.model["matrix"].data.fill_(hvd.rank())
    training.run(2)
