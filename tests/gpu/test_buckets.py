"""DistributedOptimizer reduces each bucket of GPU gradients as one operation."""

from __future__ import annotations

import pytest
import torch
from hora.errors import UsageError
from torch import nn

WIDTH = 64
LAYER_MIB = 4 * WIDTH * WIDTH / 2**20


def layers(count: int) -> nn.Sequential:
    torch.manual_seed(0)
    return nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(count))).cuda()


def wrap(hvd, model, parameters=None, layers_per_bucket=2, **options):
    return hvd.DistributedOptimizer(
        torch.optim.SGD(parameters or model.parameters(), lr=0.0),
        model.named_parameters(),
        check_replicas=False,
        bucket_cap_mb=layers_per_bucket * LAYER_MIB,
        **options,
    )


def backward_of_rank(hvd, parameters) -> None:
    sum((parameter * hvd.rank()).sum() for parameter in parameters).backward()


def assert_averaged(hvd, parameters) -> None:
    for parameter in parameters:
        torch.testing.assert_close(parameter.grad, torch.full_like(parameter, (hvd.size() - 1) / 2))


def calls_of(simulator, function) -> int:
    before = simulator.count_work()
    function()
    return (simulator.count_work() - before)["nccl_calls"]


@pytest.mark.ranks(2)
@pytest.mark.parametrize("overlap", [True, False])
def test_buckets_are_not_merged_if_a_rank_is_late(hvd, simulator, overlap):
    model = layers(12)
    optimizer = wrap(hvd, model, overlap=overlap)

    def step() -> None:
        optimizer.zero_grad()
        if hvd.rank() == 0:  # the others have submitted all buckets before this rank starts
            hvd.barrier()
        backward_of_rank(hvd, model.parameters())
        if hvd.rank() != 0:
            hvd.barrier()
        optimizer.step()

    step()
    assert calls_of(simulator, step) == 6
    assert_averaged(hvd, model.parameters())


def test_ranks_may_order_and_use_the_parameters_differently(hvd):
    model = layers(5)
    parameters = list(model.parameters())
    optimizer = wrap(hvd, model, parameters[::-1] if hvd.rank() % 2 else parameters)
    for used_by_rank_0 in (parameters, parameters[:3], parameters[4:]):
        optimizer.zero_grad()
        backward_of_rank(hvd, parameters if hvd.rank() else used_by_rank_0)
        optimizer.step()
        assert_averaged(hvd, parameters)


@pytest.mark.parametrize("is_trainable_later", [True, False])
def test_member_may_be_frozen_or_unfrozen_between_backward_and_step(hvd, is_trainable_later):
    model = layers(2)
    changed, other = model.parameters()
    optimizer = wrap(hvd, model)
    changed.requires_grad_(not is_trainable_later)
    if hvd.rank() != 0:  # rank 0 has no data, and contributes zeros
        backward_of_rank(hvd, model.parameters())
    changed.requires_grad_(is_trainable_later)
    optimizer.step()
    assert_averaged(hvd, [other])
    if is_trainable_later:
        assert not changed.grad.any()
    elif hvd.size() > 1:
        assert_averaged(hvd, [changed])


@pytest.mark.ranks(2)
def test_added_parameters_get_buckets_also_on_a_rank_that_has_joined(hvd, simulator):
    model = layers(4)
    parameters = list(model.parameters())
    optimizer = wrap(hvd, model, parameters[:1], layers_per_bucket=4)

    def step() -> None:
        optimizer.zero_grad()
        backward_of_rank(hvd, parameters)
        optimizer.step()

    step()
    optimizer.add_param_group({"params": parameters[1:]})
    if hvd.rank() != 0:
        step()
    hvd.join()
    step()
    assert calls_of(simulator, step) == 1
    assert_averaged(hvd, parameters)


def test_bucket_follows_the_streams_of_all_its_gradients(hvd):
    model = layers(2)
    optimizer = wrap(hvd, model)

    class Lagging(torch.autograd.Function):
        @staticmethod
        def forward(_context, weight):
            return weight.clone()

        @staticmethod
        def backward(_context, gradient):
            torch.cuda._sleep(5_000_000)
            return gradient.clone()

    streams = [torch.cuda.Stream() for _ in model]
    losses = []
    for layer, stream in zip(model, streams, strict=True):
        stream.wait_stream(torch.cuda.current_stream())
        with torch.cuda.stream(stream):
            losses.append((Lagging.apply(layer.weight) * hvd.rank()).sum())
    for stream in streams:
        torch.cuda.current_stream().wait_stream(stream)
    sum(losses).backward()
    optimizer.step()
    assert_averaged(hvd, model.parameters())


@pytest.mark.ranks(2)
def test_buckets_start_during_a_backward_pass_through_sync_batch_norm(hvd, simulator):
    """The calls of PyTorch's own SyncBatchNorm would delay the buckets until the GPU is idle."""
    model = nn.Sequential(*layers(3), hvd.SyncBatchNorm(WIDTH).cuda())
    optimizer = wrap(hvd, model, layers_per_bucket=1)
    batch = torch.ones(4, WIDTH, device="cuda")
    for _ in range(2):
        model(batch).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
    loss = model(batch).sum()

    def rest_of_step() -> None:
        loss.backward()
        optimizer.step()

    with simulator.held(torch.cuda.current_stream()):
        assert calls_of(simulator, rest_of_step) == 3 + 1  # the buckets, and the statistics
        hvd.barrier()


@pytest.mark.parametrize("cap", [0, -1, float("nan"), "25", None])
def test_invalid_bucket_size_is_rejected(hvd, cap):
    with pytest.raises(UsageError, match=r"bucket_cap_mb=.* must be a positive number of MiB"):
        hvd.DistributedOptimizer(torch.optim.SGD(layers(1).parameters(), 0.1), bucket_cap_mb=cap)
