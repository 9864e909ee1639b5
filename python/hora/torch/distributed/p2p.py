"""Point-to-point operations: ``send`` and ``recv``."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from typing import Any

import torch

from hora import _core
from hora.errors import UsageError, WaitTimeoutError
from hora.torch.distributed.communicator import GroupSpec
from hora.torch.distributed.dynamo import never_compile_methods
from hora.torch.distributed.output_copy import fill
from hora.torch.distributed.work import CompletionThread, Work

ANY_RANK = -1
# Tags that are reserved for hora's own messages.
BARRIER_TAG = -(2**31)
GPU_IDENTITY_TAG = BARRIER_TAG + 1


class PointToPoint:
    """The sends and receives of one rank in one process group.

    CUDA tensors are staged through host memory. The group's timeout cancels an operation, whereas
    the timeout of ``Work.wait`` leaves it pending.
    """

    def __init__(self, spec: GroupSpec, group: int, completions: CompletionThread) -> None:
        """``group`` is the ID of the engine's group."""
        self._spec = spec
        self._group = group
        self._completions = completions
        self._overdue: set[_Receive] = set()  # still posted after a timeout of Work.wait
        never_compile_methods(_Receive)

    def send(self, tensor: torch.Tensor, to: int, tag: int) -> Work:
        """Starts a send. Sends and receives with the same tag match in call order."""
        self._check("send", tensor, to)
        # The copy from a GPU waits for the current stream.
        dense = tensor if _is_direct(tensor) else _host_buffer(tensor).copy_(tensor)
        handle = _core.send(dense, to, tag, self._group)

        def cancel(seconds: float) -> None:
            fault = f"rank {self._spec.ranks[to]} has not received a message with tag {tag}"
            _core.cancel_send(to, f"send timed out: {fault} for {seconds:g} s", self._group)

        return Work(self._completions, [_Message(handle, self._spec.timeout_s, cancel)], [tensor])

    def receive(self, tensor: torch.Tensor, source: int, tag: int) -> Work:
        """Starts a receive. ``source`` may be ``ANY_RANK``."""
        self._check("recv", tensor, source)
        if self._overdue and self._overdue_for(source, tag):
            raise UsageError(
                f"recv: an earlier irecv with tag {tag} has timed out in wait(), but is still "
                "posted and takes the next message. Call wait() on its work again first"
            )
        buffer = tensor if _is_direct(tensor) else _host_buffer(tensor)
        handle = _core.receive(buffer, source, tag, self._group)

        def cancel(seconds: float) -> None:
            self.cancel_receives(source, tag, seconds)

        message = _Message(handle, self._spec.timeout_s, cancel)
        finish = None if buffer is tensor else lambda: fill(tensor, buffer)
        work = _Receive(self._completions, [message], [tensor], finish)
        work.source, work.tag, work.overdue = source, tag, self._overdue
        return work

    def cancel_receives(self, source: int, tag: int, waited_s: float) -> None:
        """Fails the receives for ``source`` and ``tag``, so that they take no later message."""
        sender = "any rank" if source == ANY_RANK else f"rank {self._spec.ranks[source]}"
        fault = f"no message with tag {tag} has arrived from {sender} for {waited_s:g} s"
        _core.cancel_receives(source, tag, f"recv timed out: {fault}", self._group)
        self._overdue -= self._overdue_for(source, tag)

    def _overdue_for(self, source: int, tag: int) -> set[_Receive]:
        same_tag = [work for work in self._overdue.copy() if work.tag == tag]
        return {
            work for work in same_tag if source == work.source or ANY_RANK in (source, work.source)
        }

    def _check(self, call: str, tensor: torch.Tensor, peer: int) -> None:
        if peer == self._spec.rank:
            raise UsageError(f"{call}: rank {peer} cannot send messages to itself")
        if tensor.layout is not torch.strided:
            raise UsageError(f"{call}: the layout {tensor.layout} is unsupported. Call to_dense()")


class _Receive(Work):
    """A receive that is in ``overdue`` from a timeout of ``wait`` until the caller has its result.

    A caller that retries with a new receive would otherwise lose a message without an error.
    """

    source: int
    tag: int
    overdue: set[_Receive]

    def wait(self, timeout: timedelta | float | None = None) -> bool:
        """Blocks until the message has arrived. After ``WaitTimeoutError`` it is still expected."""
        self.overdue.discard(self)
        try:
            return super().wait(timeout)
        except WaitTimeoutError:
            self.overdue.add(self)
            raise

    def is_completed(self) -> bool:
        """Returns whether the message has arrived or the receive has failed."""
        is_done = super().is_completed()
        if is_done:
            self.overdue.discard(self)
        return is_done


class _Message:
    """A send or receive that is canceled after the group's timeout."""

    def __init__(
        self, handle: _core.Handle, timeout_s: float, cancel: Callable[[float], None]
    ) -> None:
        self._handle = handle
        self._timeout_s = timeout_s
        self._cancel = cancel
        self.done = handle.completed
        self.source = handle.source

    def wait(self, timeout: float | None = None) -> Any:
        """Waits for ``timeout`` seconds. If None, raises ``StallError`` at the group's timeout."""
        try:
            return self._handle.wait(self._timeout_s if timeout is None else timeout)
        except WaitTimeoutError:
            if timeout is not None:
                raise
        self._cancel(self._timeout_s)
        return self._handle.wait()


def _is_direct(tensor: torch.Tensor) -> bool:
    return tensor.is_cpu and _core.can_read(tensor)


def _host_buffer(tensor: torch.Tensor) -> torch.Tensor:
    return torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu")
