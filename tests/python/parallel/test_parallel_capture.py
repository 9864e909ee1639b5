"""CUDA graph capture on simulated devices: operations are rejected and the graph stays valid."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import simulated_gpu
import torch
from hora import _core
from hora.errors import UsageError

pytestmark = pytest.mark.any_backend

CAPTURE_ERROR = (
    r"'{}': the current stream is being captured into a CUDA graph, and .* Leave it outside"
)


SUM = _core.Options(_core.ALLREDUCE)


def ones(gpu, count=4):
    return simulated_gpu.plain_class(gpu)(torch.ones(count))


def group_works(hvd):
    """Returns whether the set still works, with no rank waiting for a rejected operation."""
    return hvd.allreduce(torch.ones(1), op=hvd.Sum).item() == hvd.size()


@pytest.mark.parametrize("kind", ["ALLREDUCE", "ALLGATHER", "BROADCAST", "ALLTOALL"])
def test_operation_is_rejected_before_negotiation(hvd, gpu, kind):
    operand = ones(gpu, hvd.size())
    output = operand if kind in ("ALLREDUCE", "BROADCAST") else None
    options = _core.Options(getattr(_core, kind), root_rank=0)
    if hvd.rank() == 0:
        with gpu.capture(), pytest.raises(UsageError, match=CAPTURE_ERROR.format("inside")):
            _core.submit("inside", operand, output, options)
    assert group_works(hvd)
    handle = _core.submit("inside", operand, output, options)
    handle.wait()  # the name is free, and the stream works
    gpu.synchronize()


def test_grouped_operation_is_rejected_by_name(hvd, gpu):
    with gpu.capture(), pytest.raises(UsageError, match=CAPTURE_ERROR.format("group")):
        _core.submit("group", [ones(gpu), ones(gpu)], [ones(gpu), ones(gpu)], SUM, True)
    assert group_works(hvd)


def test_uncaptured_streams_keep_working(hvd, gpu):
    with gpu.capture():
        before = gpu.use(gpu.new_stream())
        operand = ones(gpu)
        _core.submit("uncaptured", operand, operand, SUM).wait()
        gpu.synchronize()
        assert operand.values[0] == hvd.size()
        gpu.use(before)


def test_wait_is_rejected_during_capture_and_works_later(hvd, gpu):
    operand = ones(gpu)
    handle = _core.submit("earlier", operand, operand, SUM)
    with gpu.capture():
        with pytest.raises(UsageError, match=r"cannot wait for .* outside of it. Wait before"):
            handle.wait()
        handle.done()  # queries the event
    handle.wait()
    gpu.synchronize()
    assert operand.values[0] == hvd.size()
    assert group_works(hvd)


@pytest.mark.parametrize("early", [True, False])
def test_collector_leaves_captured_gradients_to_python(hvd, gpu, early):
    plain = simulated_gpu.plain_class(gpu)
    parameter = SimpleNamespace(grad=plain(torch.ones(3)))
    callbacks = []
    collector = _core.GradientCollector(
        _core.SUM, 1.0, 1.0, 0, 1, callbacks.append, callbacks.append, callbacks.append
    )
    collector.early = early
    collector.add(parameter, True)
    collector.set_key(0, "capture.gradient")
    with gpu.capture():
        collector.hook(0)(parameter)
        assert early or collector.submit() == 0
    assert callbacks == ([0] if early else [])
    assert group_works(hvd)
