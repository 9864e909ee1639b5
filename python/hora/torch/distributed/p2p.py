"""Point-to-point operations: ``send`` and ``recv``."""

from __future__ import annotations

import torch

from hora import _core
from hora.errors import UsageError
from hora.torch.distributed.output_copy import OutputCopy, fill
from hora.torch.distributed.work import EngineWork, Work

ANY_RANK = -1
# Tags that are reserved for hora's own messages.
BARRIER_TAG = -(2**31)
GPU_IDENTITY_TAG = BARRIER_TAG + 1
GPU_ROUTE_TAG = BARRIER_TAG + 2


class PointToPoint:
    """The sends and receives of one rank in one process group.

    Tensors that the extension cannot use in place, such as CUDA tensors, are staged through host
    memory. The group's timeout cancels an operation, whereas the timeout of ``Work.wait`` leaves it
    pending.
    """

    def __init__(self, calls: _core.GroupCalls) -> None:
        self._call = calls.call
        self.cancel_receives = calls.cancel_receives

    def send(self, tensor: torch.Tensor, to: int, tag: int) -> Work:
        """Starts a send. Sends and receives with the same tag match in call order."""
        work: Work | None = self._call("send", ([tensor], to, tag))
        if work is None:
            # The copy from a GPU waits for the current stream.
            buffer = _host_buffer("send", tensor).copy_(tensor.detach())
            work = _checked("send", tensor, self._call("send", ([buffer], to, tag)))
            work._outputs = [tensor]
        return work

    def receive(self, tensor: torch.Tensor, source: int, tag: int) -> Work:
        """Starts a receive. ``source`` may be ``ANY_RANK``."""
        work: Work | None = self._call("recv", ([tensor], source, tag))
        if work is not None:
            return work
        buffer = _host_buffer("recv", tensor)
        copy = OutputCopy(lambda _: fill(tensor, buffer), [tensor])
        staged = self._call("recv", ([buffer], source, tag), "recv", None, copy)
        return _checked("recv", tensor, staged).set_staged([tensor], copy)


def _checked(call: str, tensor: torch.Tensor, work: EngineWork | None) -> EngineWork:
    if work is None:
        raise TypeError(f"{call}: the dtype {tensor.dtype} is unsupported. Use view(torch.uint8)")
    return work


def _host_buffer(call: str, tensor: torch.Tensor) -> torch.Tensor:
    if tensor.layout is not torch.strided:
        raise UsageError(f"{call}: the layout {tensor.layout} is unsupported. Call to_dense()")
    return torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu")
