"""A step applies reduced gradients, whatever the script has done before it."""

from __future__ import annotations

import copy
import gc
import warnings
from contextlib import nullcontext

import pytest
import torch
from hora.errors import UsageError
from support.operations.rank_values import assert_same_everywhere, seeded
from torch import nn

pytestmark = [pytest.mark.ranks(2), pytest.mark.cpu_only("includes ShardedUpdate")]

OPTIONS = {
    "AllReduce": lambda hvd: {"overlap": False},
    "overlap": lambda hvd: {"overlap": True},
    "groups": lambda hvd: {"groups": 1, "overlap": False},
    "groups with overlap": lambda hvd: {"groups": 1, "overlap": True},
    "auto": lambda hvd: {"compression": "auto"},
    "views": lambda hvd: {"gradient_as_bucket_view": True},
    "ShardedUpdate": lambda hvd: {"algorithm": hvd.ShardedUpdate()},
    "PowerSGD": lambda hvd: {"algorithm": hvd.PowerSGD(rank=1, min_rate=1)},
}
every_algorithm = pytest.mark.parametrize("name", OPTIONS)


def make(hvd, name, count=2, **options):
    """Returns zeros, and an optimizer that subtracts their gradients."""
    parameters = [nn.Parameter(torch.zeros(4)) for _ in range(count)]
    sgd = torch.optim.SGD(parameters, lr=1.0)
    return parameters, hvd.DistributedOptimizer(sgd, **OPTIONS[name](hvd), **options)


def loss_of(hvd, parameters):
    """Returns a loss whose gradients are rank + 1."""
    return sum(parameter.sum() for parameter in parameters) * (hvd.rank() + 1.0)


def mean(hvd):
    return (hvd.size() + 1) / 2


def assert_filled(parameters, *values):
    for parameter, value in zip(parameters, values, strict=True):
        torch.testing.assert_close(parameter.detach(), torch.full_like(parameter, value))


@every_algorithm
def test_parameters_frozen_before_the_step_get_the_mean(hvd, name):
    """Only rank 0 has a gradient for the second parameter, and no rank for the third."""
    parameters, optimizer = make(hvd, name, count=3)
    for _ in range(2):
        optimizer.zero_grad()
        for parameter in parameters:
            parameter.requires_grad_(True)
        loss_of(hvd, parameters[: 2 if hvd.rank() == 0 else 1]).backward()
        for parameter in parameters:
            parameter.requires_grad_(False)
        optimizer.step()
    assert_filled(parameters, -2 * mean(hvd), -2 / hvd.size(), 0)
    assert parameters[2].grad is None


def test_late_rank_sends_the_members_that_a_hook_has_sent(hvd):
    parameters, optimizer = make(hvd, "groups with overlap")
    loss_of(hvd, parameters[: 2 if hvd.rank() == 0 else 1]).backward()
    parameters[0].requires_grad_(False)
    optimizer.step()
    assert_filled(parameters, -mean(hvd), -1 / hvd.size())


def test_step_in_backward_applies_gradients_frozen_before_the_step(hvd):
    parameters = [nn.Parameter(torch.zeros(4)) for _ in range(2)]
    sgd = torch.optim.SGD(parameters, lr=1.0)
    optimizer = hvd.DistributedOptimizer(sgd, step_in_backward=True)
    loss_of(hvd, parameters[:1]).backward()
    parameters[0].requires_grad_(False)
    optimizer.step()
    assert_filled(parameters, -mean(hvd), 0)


@every_algorithm
@pytest.mark.parametrize("how", ["assign", "add", "frozen", "data", "skip_synchronize"])
def test_gradient_changed_after_its_reduction_is_reduced_again(hvd, name, how):
    parameters, optimizer = make(hvd, name)
    loss_of(hvd, parameters).backward()
    optimizer.synchronize()
    parameters[0].requires_grad_(how != "frozen")
    if how in ("add", "skip_synchronize"):
        parameters[0].grad.add_(hvd.rank() + 1.0)
    elif how == "data":
        parameters[0].grad.data.add_(hvd.rank() + 1.0)
    else:
        parameters[0].grad = parameters[0].grad + hvd.rank() + 1.0
    is_declared = how == "skip_synchronize"
    with optimizer.skip_synchronize() if is_declared else pytest.warns(match="skip_synchronize"):
        optimizer.step()
    assert_filled(parameters, -2 * mean(hvd), -mean(hvd))


def test_equal_changes_to_a_sum_are_not_summed_again(hvd):
    parameters, optimizer = make(hvd, "AllReduce", op=hvd.Sum)
    loss_of(hvd, parameters).backward()
    first, second = optimizer.param_groups[0]["params"]
    first.grad.div_(hvd.size())
    second.grad = second.grad / hvd.size()
    optimizer.step()
    assert_filled(parameters, -mean(hvd), -mean(hvd))


@pytest.mark.parametrize("is_reduced", [False, True])
def test_change_on_one_rank_raises_on_all(hvd, is_reduced):
    parameters, optimizer = make(hvd, "overlap", gradient_as_bucket_view=not is_reduced)
    loss_of(hvd, parameters).backward()
    if is_reduced:
        optimizer.synchronize()
    if hvd.rank() == 1:
        parameters[0].grad = torch.ones(4)
    with pytest.raises(UsageError, match="different ways" if is_reduced else "was changed between"):
        optimizer.step()
    assert_filled(parameters, 0, 0)


@every_algorithm
def test_some_ranks_may_reduce_before_the_step(hvd, name):
    parameters, optimizer = make(hvd, name)
    for _ in range(2):
        optimizer.zero_grad()
        loss_of(hvd, parameters).backward()
        if hvd.rank() == 0:
            assert_filled([p.grad for p in optimizer.param_groups[0]["params"]], *[mean(hvd)] * 2)
        optimizer.step()
    assert_filled(parameters, *[-2 * mean(hvd)] * 2)


@every_algorithm
@pytest.mark.parametrize("has_data", [True, False])
def test_grad_scaler_sees_reduced_gradients_in_a_short_accumulation(hvd, name, has_data):
    parameters, optimizer = make(hvd, name, backward_passes_per_step=4)
    scaler = torch.amp.GradScaler("cpu", init_scale=4.0)
    for factor in (torch.inf, 1.0):
        loss = scaler.scale(loss_of(hvd, parameters) * (factor if hvd.rank() == 0 else 1.0))
        if has_data or hvd.rank() == 0:
            loss.backward()
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
    assert scaler.get_scale() == 2.0
    assert_filled(parameters, *[-mean(hvd) if has_data else -1 / hvd.size()] * 2)


@every_algorithm
@pytest.mark.parametrize("source", ["short accumulation", "assignment", "copy"])
def test_clipping_through_param_groups_sees_reduced_gradients(hvd, name, source):
    parameters, optimizer = make(hvd, name, backward_passes_per_step=2)
    if source == "assignment":
        for parameter in parameters:
            parameter.grad = torch.full((4,), hvd.rank() + 1.0)
    elif source == "copy":
        optimizer.fill_in_gradients()
        optimizer.zero_grad(set_to_none=False)
        for parameter in parameters:
            parameter.grad.fill_(hvd.rank() + 1.0)
    else:
        loss_of(hvd, parameters).backward()
    nn.utils.clip_grad_value_(optimizer.param_groups[0]["params"], mean(hvd))
    optimizer.step()
    assert_filled(parameters, -mean(hvd), -mean(hvd))


@every_algorithm
@pytest.mark.parametrize("is_counted", [True, False])
def test_clipping_an_incomplete_sum_of_local_gradients_warns(hvd, name, is_counted):
    parameters, optimizer = make(hvd, name, backward_passes_per_step=2)
    with nullcontext() if is_counted else optimizer.no_sync():
        loss_of(hvd, parameters).backward()
    nn.utils.clip_grad_value_(parameters, 1.0)
    with pytest.warns(RuntimeWarning, match=r"call optimizer.synchronize\(\) first"):
        optimizer.step()
    assert_filled(parameters, -1, -1)


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("passes", [2, 3])
@pytest.mark.parametrize("name", ["AllReduce", "overlap", "groups with overlap"])
@pytest.mark.parametrize("kind", ["none", "fp16"])
def test_gradients_that_share_a_version_counter_accumulate(hvd, name, passes, kind):
    options = {"backward_passes_per_step": passes, "compression": getattr(hvd.Compression, kind)}
    parameters, optimizer = make(hvd, name, **options)
    for _ in range(2):
        (torch.stack(parameters) * torch.full((2, 4), hvd.rank() + 1.0)).sum().backward()
    optimizer.step()
    assert_filled(parameters, *[-2 * mean(hvd)] * 2)


@pytest.mark.parametrize("name", ["AllReduce", "overlap", "groups", "views", "ShardedUpdate"])
def test_reading_parameters_during_an_accumulation_does_not_communicate(hvd, name):
    parameters, optimizer = make(hvd, name)
    for _ in range(2):
        optimizer.zero_grad()
        with optimizer.no_sync():
            loss_of(hvd, parameters).backward()
        if hvd.rank() == 0:
            assert sum(each.numel() for each in optimizer.param_groups[0]["params"]) == 8
        hvd.barrier()
        optimizer.set_weight(hvd.rank() == 1)
        loss_of(hvd, parameters).backward()
        optimizer.step()
    assert_filled(parameters, -8, -8)


def test_adding_to_a_reduced_sum_warns(hvd):
    parameters, optimizer = make(hvd, "AllReduce", op=hvd.Sum)
    for _ in range(2):  # skipping a step is no mistake
        optimizer.zero_grad(set_to_none=False)
        loss_of(hvd, parameters).backward()
        with warnings.catch_warnings():
            warnings.simplefilter("error")
            optimizer.synchronize()
    loss_of(hvd, parameters).backward()
    with pytest.warns(RuntimeWarning, match="reduced twice"):
        optimizer.step()


class WithGetter(torch.optim.SGD):
    def get_lr(self):
        return self.param_groups[0]["lr"]


def test_reading_options_and_state_never_communicates(engine, hvd):
    weight = nn.Parameter(torch.zeros(4))
    optimizer = hvd.DistributedOptimizer(WithGetter([weight], lr=1.0), overlap=False)
    parameters = optimizer.param_groups[0]["params"]
    loss_of(hvd, [weight]).backward()
    if hvd.rank() == 0:
        (group,) = optimizer.param_groups
        assert dict(group.items())["lr"] == optimizer.get_lr() == len(group["params"]) == 1
        assert type(copy.deepcopy(group)["params"]) is list
        assert optimizer.state_dict()["param_groups"][0]["params"] == [0]
    assert engine.calls == []
    optimizer.step()
    assert optimizer.param_groups[0]["params"] is parameters
    assert_filled([weight], -mean(hvd))


@pytest.mark.parametrize("wrap_first", [True, False])
def test_compiled_step_with_a_scheduler_matches_the_plain_optimizer(hvd, wrap_first):
    weight = nn.Parameter(torch.zeros(4))
    sgd = torch.optim.SGD([weight], lr=torch.tensor(1.0))
    optimizer = hvd.DistributedOptimizer(sgd)
    schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer if wrap_first else sgd, 0.5)

    @torch.compile(backend="eager")
    def update():
        optimizer.step()
        schedule.step()

    for _ in range(3):
        optimizer.zero_grad()
        loss_of(hvd, [weight]).backward()
        update()
    torch._dynamo.reset()
    assert_filled([weight], -1.75 * mean(hvd))


@pytest.mark.skipif(not hasattr(torch.Tensor, "grad_dtype"), reason="needs a newer PyTorch")
@every_algorithm
def test_gradients_keep_the_grad_dtype(hvd, name):
    """The second parameter is unused. In bfloat16, the mean of the first would be 1."""
    parameters = [nn.Parameter(torch.zeros(200, dtype=torch.bfloat16)) for _ in range(2)]
    for parameter in parameters:
        parameter.grad_dtype = torch.float32
    sgd = torch.optim.SGD(parameters, lr=1.0)
    optimizer = hvd.DistributedOptimizer(sgd, **OPTIONS[name](hvd))
    hvd.broadcast_optimizer_state(optimizer, 0)
    for _ in range(2):
        optimizer.zero_grad()
        with optimizer.no_sync():
            parameters[0].sum().backward()
        (loss_of(hvd, parameters[:1]) / 1024).backward()
        optimizer.step()
        assert_filled([p.grad for p in parameters], 1 + mean(hvd) / 1024, 0)
    assert {parameter.grad.dtype for parameter in parameters} == {torch.float32}
    state = hvd.elastic.TorchState(optimizer=optimizer)
    state.save()
    optimizer.zero_grad()
    state.restore()
    assert_filled([p.grad for p in parameters], 1 + mean(hvd) / 1024, 0)


RESIZABLE = OPTIONS | {
    "Int8": lambda hvd: {"compression": hvd.Int8(min_numel=1, inside_hosts=True)},
    "step_in_backward": lambda hvd: {"step_in_backward": True},
    "LocalSGD": lambda hvd: {"algorithm": hvd.LocalSGD(every=1)},
    "Gossip": lambda hvd: {"algorithm": hvd.Gossip("full")},
}


@pytest.mark.parametrize("name", RESIZABLE)
def test_parameter_can_be_resized_between_steps(hvd, name):
    """Transformers' resize_token_embeddings assigns weight.data. Only rank 0 uses the table."""
    table = nn.Parameter(torch.zeros(16, 8))
    other = nn.Parameter(torch.zeros(8))
    sgd = torch.optim.SGD([table, other], lr=1.0)
    optimizer = hvd.DistributedOptimizer(sgd, **RESIZABLE[name](hvd))
    for step in range(4):
        optimizer.zero_grad()
        if step == 2:
            table.data = torch.cat([table.data, table.data[:4]])
        loss_of(hvd, [other, table][: 2 if hvd.rank() == 0 else 1]).backward()
        optimizer.step()
    expected = torch.full((20, 8), -4 / hvd.size())
    torch.testing.assert_close(table.detach(), expected, atol=0.02, rtol=0)


@every_algorithm
def test_dropped_optimizer_in_a_reference_cycle_does_not_disturb_the_next(hvd, name):
    torch.manual_seed(0)
    model = nn.Linear(4, 1)
    gc.disable()
    try:
        for _ in range(3):
            optimizer = hvd.DistributedOptimizer(
                torch.optim.SGD(model.parameters(), lr=0.1), **OPTIONS[name](hvd)
            )
            optimizer.cycle = optimizer
            for _ in range(2):
                model.zero_grad()
                model(torch.randn(2, 4, generator=seeded(hvd.rank()))).square().sum().backward()
                optimizer.step()
    finally:
        gc.enable()
    assert_same_everywhere(hvd, model)
