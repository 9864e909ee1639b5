"""CUDA graph capture: operations are rejected, and both the graph and the group stay valid."""

from __future__ import annotations

import contextlib
from types import SimpleNamespace

import pytest
import torch
from hora.errors import UsageError
from support.training.bare_collector import collector_for

pytestmark = pytest.mark.filterwarnings("ignore:The CUDA Graph is empty")
CAPTURE_ERROR = r"'inside': the current stream is being captured into a CUDA graph, and .* outside"

OPERATIONS = {
    "allreduce": lambda hvd, tensor: hvd.allreduce_(tensor, name="inside"),
    "grouped_allreduce": lambda hvd, tensor: hvd.grouped_allreduce([tensor] * 2, name="inside"),
    "allgather": lambda hvd, tensor: hvd.allgather(tensor, name="inside"),
    "broadcast": lambda hvd, tensor: hvd.broadcast(tensor, 0, name="inside"),
    "alltoall": lambda hvd, tensor: hvd.alltoall(tensor, name="inside"),
    "operator": lambda hvd, tensor: torch.compile(
        lambda x: hvd.allreduce(x, name="inside"), backend="eager", fullgraph=True
    )(tensor),
}


@contextlib.contextmanager
def capture():
    """Captures a new stream. Unlike ``torch.cuda.graph``, this does not synchronize first."""
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.stream(torch.cuda.Stream()):
        graph.capture_begin()
        try:
            yield
        finally:
            graph.capture_end()


def group_works(hvd) -> bool:
    return hvd.allreduce(torch.ones(1, device="cuda"), op=hvd.Sum).item() == hvd.size()


@pytest.mark.parametrize("operation", OPERATIONS)
def test_operation_is_rejected_before_negotiation(hvd, operation):
    tensor = torch.ones(hvd.size(), device="cuda")
    OPERATIONS[operation](hvd, tensor)
    if hvd.rank() == 0:
        with capture(), pytest.raises((UsageError, RuntimeError), match=CAPTURE_ERROR):
            OPERATIONS[operation](hvd, tensor)
    assert group_works(hvd)
    OPERATIONS[operation](hvd, tensor)  # the name is free


@pytest.mark.depends_on_backend
def test_uncaptured_streams_keep_working(hvd):
    tensor = torch.ones(1 << 20, device="cuda")
    assert group_works(hvd)
    with capture(), torch.cuda.stream(torch.cuda.default_stream()):
        hvd.allreduce_(tensor, op=hvd.Sum)
        hvd.grouped_allreduce_([tensor[:10], tensor[10:]], op=hvd.Max)
    assert (tensor == hvd.size()).all()


@pytest.mark.depends_on_backend
def test_wait_is_rejected_during_capture_and_works_later(hvd):
    handle = hvd.allreduce_async_(torch.ones(1, device="cuda"), op=hvd.Sum)
    with capture():
        with pytest.raises(UsageError, match=r"cannot wait for .* outside of it. Wait before"):
            handle.wait()
        handle.poll()  # queries the event
    assert handle.wait().item() == hvd.size()
    assert group_works(hvd)


@pytest.mark.parametrize("early", [True, False])
def test_collector_leaves_captured_gradients_to_python(hvd, early):
    parameter = SimpleNamespace(grad=torch.ones(3, device="cuda"), requires_grad=True)
    collector, sender, callbacks = collector_for([parameter], early)
    with capture():
        collector.hook(0)(parameter)
        assert early or not sender.send_remaining()
    assert callbacks == ([0] if early else [])
    assert group_works(hvd)
