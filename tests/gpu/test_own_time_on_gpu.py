"""The clock of a rank's own work on a GPU. The sleeps are the measured work."""

from __future__ import annotations

import time

import pytest
import torch
from hora.torch.divided.balancing import own_time
from hora.torch.divided.balancing.own_time import OwnTime, lag_of

pytestmark = pytest.mark.ranks(2)
CUDA = torch.device("cuda")
WORK_S = 0.02
DELAY_S = 0.3


def record_event() -> torch.cuda.Event:
    event = torch.cuda.Event(enable_timing=True)
    event.record()
    return event


def end_lap(clock: OwnTime) -> float | None:
    """Returns the result of the present lap."""
    for _ in range(lag_of(CUDA)):
        clock.lap(CUDA)
    torch.cuda.synchronize()
    return clock.lap(CUDA)


class AllreduceInBackward(torch.autograd.Function):
    @staticmethod
    def forward(ctx, tensor, hvd):
        ctx.hvd = hvd
        return tensor.clone()

    @staticmethod
    def backward(ctx, gradient):
        return ctx.hvd.allreduce(gradient.contiguous()), None


def check_lap_excludes(hvd, communicate) -> None:
    """Checks a lap in which rank 1 waits in ``communicate(delay_s)`` for rank 0."""
    communicate(0)
    torch.cuda.synchronize()
    clock = OwnTime()
    clock.lap(CUDA)
    start = record_event()
    time.sleep(WORK_S)
    work_end = record_event()
    communicate(0 if hvd.rank() else DELAY_S)
    end = record_event()
    own_ms = 1000 * end_lap(clock)
    work_ms = start.elapsed_time(work_end)
    assert own_ms >= work_ms
    if hvd.rank():
        assert own_ms < work_ms + work_end.elapsed_time(end) / 2


@pytest.mark.parametrize("device", ["cpu", "cuda"])
def test_lap_excludes_a_wait_of_the_host(hvd, device):
    def communicate(delay_s):
        time.sleep(delay_s)
        hvd.allreduce(torch.ones(4, device=device))

    check_lap_excludes(hvd, communicate)


def test_lap_excludes_a_wait_of_an_autograd_thread(hvd):
    def communicate(delay_s):
        time.sleep(delay_s)
        tensor = torch.ones(4, device=CUDA, requires_grad=True)
        AllreduceInBackward.apply(tensor, hvd).sum().backward()

    check_lap_excludes(hvd, communicate)


def test_lap_excludes_a_wait_of_the_stream(hvd, simulator):
    def communicate(delay_s):
        if not delay_s:
            hvd.allreduce(tensor)
            return
        with simulator.held(torch.cuda.current_stream()):
            handle = hvd.allreduce_async(tensor)
            time.sleep(delay_s)
        handle.wait()

    tensor = torch.ones(4, device=CUDA)
    check_lap_excludes(hvd, communicate)


def test_lap_does_not_wait_for_a_busy_stream(simulator):
    clock = OwnTime()
    before = simulator.count_work()
    with simulator.held(torch.cuda.current_stream()):
        results = [clock.lap(CUDA) for _ in range(lag_of(CUDA) + 3)]
    assert (simulator.count_work() - before)["host_waits"] == 0
    assert results == [None] * len(results)
    assert end_lap(clock) is not None


def test_lap_with_too_many_waits_has_no_result(hvd, monkeypatch):
    monkeypatch.setattr(own_time, "_MAX_EVENTS", 4)
    clock = OwnTime()
    clock.lap(CUDA)
    for _ in range(3):
        hvd.allreduce(torch.ones(4, device=CUDA))
    assert end_lap(clock) is None
    assert end_lap(clock) is not None
