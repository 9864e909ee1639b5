"""The work of a steady step of wrap_optimizer, and what its fewer votes still guarantee."""

from __future__ import annotations

import copy
import gc
import warnings

import pytest
import torch
from support.training import steady_steps
from torch.utils.checkpoint import checkpoint

COMPARES_GRADIENTS = pytest.mark.cpu_only("reading GPU gradients would make the host wait")
SENDS_COPIES = pytest.mark.cpu_only("GPU gradients are sent in buckets")
# The number of votes in a step of each loop.
VOTES = {
    "plain": 2,
    "scheduler_and_model_zero_grad": 2,
    "no_sync": 2,
    "clipping": 2,
    "weights": 2,
    "frozen_half": 2,
    "frozen_end": 2,
    "half_outside_the_optimizer": 2,
    "scaler_step": 3,  # the scaler reads the gradients, and then calls step()
    "accumulation": 3,  # two passes
    "unscale_and_clip": 3,  # the script may change the gradients before and after unscale_()
    "unused_block": 3,  # the ranks find the parameters that none of them has used
    "two_optimizers": 4,
}


@pytest.fixture(autouse=True)
def _without_other_optimizers():
    """Those of earlier tests would add work, and their finalizers could run during a step."""
    gc.collect()


@pytest.mark.parametrize("overlap", [False, True])
@pytest.mark.cpu_only("tests/cuda_simulator counts the work of a step on GPUs")
def test_step_runs_no_python_code_per_gradient(hvd, overlap):
    for loop in VOTES:
        small, large = (steady_steps.python_lines(loop, blocks, overlap) for blocks in (2, 6))
        assert small.total() > 0
        assert dict(large - small) == {}, loop


@pytest.mark.parametrize("overlap", [False, True])
def test_step_has_one_vote_per_call(hvd, overlap):
    assert {loop: steady_steps.votes(loop, overlap) for loop in VOTES} == VOTES


class NoisyScaler(torch.amp.GradScaler):
    def unscale_(self, optimizer):
        super().unscale_(optimizer)
        self.after_unscale()


class NoisyWrapper:
    def __init__(self, optimizer, before_step):
        self.optimizer = optimizer
        self.before_step = before_step

    def __getattr__(self, name):
        return getattr(self.optimizer, name)

    def step(self):
        self.before_step()
        self.optimizer.step()


@pytest.mark.parametrize(
    "case", ["before step", "after unscale", "subclass", "wrapper", "patch", "one rank unscales"]
)
@COMPARES_GRADIENTS
def test_scaler_step_averages_a_term_that_each_rank_adds(hvd, case):
    parameter = torch.nn.Parameter(torch.zeros(2))
    optimizer = torch.optim.SGD([parameter], lr=1)
    optimizer = stepped = hvd.wrap_optimizer(optimizer, torch.nn.ParameterList([parameter]))
    scaler = (NoisyScaler if case == "subclass" else torch.amp.GradScaler)("cpu", init_scale=4)

    def add_term(scale=1):
        parameter.grad.data.add_(scale * hvd.rank())

    scaler.after_unscale = add_term
    if case == "wrapper":
        stepped = NoisyWrapper(optimizer, add_term)
    if case == "patch":
        step = optimizer.step
        optimizer.step = lambda: (add_term(), step())
    for _ in range(3):
        optimizer.zero_grad()
        scaler.scale(parameter.sum()).backward()
        if case == "before step":
            add_term(scale=4)
        if case == "after unscale" or (case == "one rank unscales" and hvd.rank() > 0):
            scaler.unscale_(optimizer)
            add_term()
        scaler.step(stepped)
        scaler.update()
    assert parameter.tolist() == pytest.approx([-3 * (1 + (hvd.size() - 1) / 2)] * 2)


@COMPARES_GRADIENTS
def test_replicas_stay_equal_with_different_loss_scales(hvd):
    training = steady_steps.Training(1)
    training.scaler = torch.amp.GradScaler("cpu", init_scale=2 ** (1 + hvd.rank()))
    for _ in range(3):
        training.run("scaler_step")
    weights = torch.nn.utils.parameters_to_vector(training.model.parameters()).detach()
    assert torch.equal(weights, hvd.broadcast(weights, 0))


@COMPARES_GRADIENTS
def test_step_after_one_that_the_scaler_has_skipped_compares_the_gradients(hvd):
    parameter = torch.nn.Parameter(torch.zeros(2))
    optimizer = torch.optim.SGD([parameter], lr=1)
    optimizer = hvd.wrap_optimizer(optimizer, torch.nn.ParameterList([parameter]))
    scaler = torch.amp.GradScaler("cpu")
    scaler.scale(parameter.sum() * torch.inf).backward()
    scaler.step(optimizer)
    parameter.grad.fill_(1 + hvd.rank())
    optimizer.step()
    assert parameter.tolist() == pytest.approx([-(hvd.size() + 1) / 2] * 2)


def submitted_during_pass(hvd, width, is_checkpointed=False):
    """Returns how many operations the hooks of the last five of six layers start in each step."""
    model = torch.nn.Sequential(*(torch.nn.Linear(width, width, bias=False) for _ in range(6)))
    optimizer = hvd.wrap_optimizer(torch.optim.SGD(model.parameters()), model, overlap=True)
    counts = []
    for _ in range(3):
        hidden = model[0](torch.ones(width))
        before = hvd.metrics()["submitted"]
        hidden.register_hook(lambda _, n=before: counts.append(hvd.metrics()["submitted"] - n))
        hidden = checkpoint(torch.sin, hidden, use_reentrant=True) if is_checkpointed else hidden
        model[1:](hidden).sum().backward()
        optimizer.step()
    return counts


@pytest.mark.parametrize(("width", "expected"), [(4, 0), (192, 4), (256, 5)])
@SENDS_COPIES
def test_hooks_send_gradients_once_they_have_256_kib(hvd, width, expected):
    assert submitted_during_pass(hvd, width) == [5, expected, expected]


@SENDS_COPIES
def test_nested_pass_finds_all_earlier_gradients_in_flight(hvd):
    assert submitted_during_pass(hvd, 4, is_checkpointed=True) == [5, 5, 5]


@pytest.mark.parametrize("loop", VOTES)
def test_overlap_does_not_change_a_bit(hvd, loop):
    models = [steady_steps.warmed_up(loop, 2, overlap).model for overlap in (False, True)]
    torch.testing.assert_close(*(each.state_dict() for each in models), rtol=0, atol=0)


def assert_trains_like_one_process(hvd, parts, loss_of, weight_of=None, overlap=True):
    """Trains each module of ``parts`` with its own optimizer, on ``loss_of(parts, rank, step)``."""
    optimizers = [
        hvd.wrap_optimizer(torch.optim.SGD(part.parameters(), 0.1), part, overlap=overlap)
        for part in parts
    ]
    reference = copy.deepcopy(parts)
    single = torch.optim.SGD(reference.parameters(), 0.1)
    for step in range(4):
        weights = [weight_of(rank, step) if weight_of else 1 for rank in range(hvd.size())]
        for optimizer in optimizers if weight_of else ():
            optimizer.set_weight(weights[hvd.rank()])
        loss_of(parts, hvd.rank(), step).backward()
        total = sum(weight * loss_of(reference, rank, step) for rank, weight in enumerate(weights))
        (total / sum(weights)).backward()
        for optimizer in (*optimizers, single):
            optimizer.step()
            optimizer.zero_grad()
    torch.testing.assert_close(parts.state_dict(), reference.state_dict())


def parameters_of_sizes(*sizes, dtype=torch.float32):
    return torch.nn.ParameterList(torch.randn(size, dtype=dtype) for size in sizes)


@pytest.mark.parametrize("overlap", [False, True])
def test_only_a_rank_with_the_weight_zero_uses_a_parameter(hvd, overlap):
    def is_idle(rank, step):
        return (rank, step) == (1, 2)

    def loss_of(parts, rank, step):
        return parts[0][int(is_idle(rank, step))].square().sum()

    parts = torch.nn.ModuleList([parameters_of_sizes(4, 4)])
    assert_trains_like_one_process(
        hvd, parts, loss_of, lambda *at: 0 if is_idle(*at) else 4, overlap
    )


@pytest.mark.parametrize("kind", ["weighted slices", "one memory"])
def test_related_gradients_survive_a_round_that_selects_other_optimizers(hvd, kind):
    large = 1 << 16  # its hook sends it at once

    def loss_of(parts, rank, step):
        first, second = parts[0]
        if kind == "one memory":
            loss = (first.view(2, -1) + second.view(2, -1)).square().mean()
        else:
            loss = torch.cat([first, second]).square().mean()
        return loss if (rank, step) == (1, 2) else loss + parts[1][0].square().sum()

    sizes = (large, large) if kind == "one memory" else (large, 4)
    parts = torch.nn.ModuleList([parameters_of_sizes(*sizes), parameters_of_sizes(4)])
    weight_of = None if kind == "one memory" else lambda rank, _: 2 + rank
    assert_trains_like_one_process(hvd, parts, loss_of, weight_of)


@pytest.mark.parametrize("overlap", [False, True])
def test_weights_apply_to_a_conjugated_gradient(hvd, overlap):
    def loss_of(parts, rank, _):
        return (parts[0][0].conj() * torch.full((4,), 1 + rank * 1j)).abs().sum()

    parts = torch.nn.ModuleList([parameters_of_sizes(4, dtype=torch.complex64)])
    assert_trains_like_one_process(hvd, parts, loss_of, lambda rank, _: 2 + rank, overlap)


@pytest.mark.extended
def test_compiled_autograd_does_not_warn_about_the_hooks(hvd):
    training = steady_steps.Training(1)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        loss = training.loss()
        with torch._dynamo.compiled_autograd._enable(torch.compile(backend="eager")):
            loss.backward()
    assert not [each for each in caught if "gradient_hook" in str(each.message)]
    gradient = training.model[0][1].weight.grad
    assert torch.equal(gradient, hvd.broadcast(gradient, 0))
