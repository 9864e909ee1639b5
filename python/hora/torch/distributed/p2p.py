"""Point-to-point operations: ``send`` and ``recv``."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta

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
        never_compile_methods(_Send, _Receive)

    def send(self, tensor: torch.Tensor, to: int, tag: int) -> Work:
        """Starts a send. Sends and receives with the same tag match in call order."""
        self._check_peer("send", to)
        try:
            handle = _core.send(tensor, to, tag, self._group)
        except TypeError:  # the engine cannot use the tensor in place
            # The copy from a GPU waits for the current stream.
            buffer = _host_buffer("send", tensor).copy_(tensor.detach())
            handle = _core.send(buffer, to, tag, self._group)
        return _Send(self, handle, tensor, (to, tag))

    def receive(self, tensor: torch.Tensor, source: int, tag: int) -> Work:
        """Starts a receive. ``source`` may be ``ANY_RANK``."""
        self._check_peer("recv", source)
        if self._overdue and self._overdue_for(source, tag):
            raise UsageError(
                f"recv: an earlier irecv with tag {tag} has timed out in wait(), but is still "
                "posted and takes the next message. Call wait() on its work again first"
            )
        try:
            handle = _core.receive(tensor, source, tag, self._group)
        except TypeError:  # the engine cannot use the tensor in place
            buffer = _host_buffer("recv", tensor)
            handle = _core.receive(buffer, source, tag, self._group)
            return _Receive(self, handle, tensor, (source, tag), lambda: fill(tensor, buffer))
        return _Receive(self, handle, tensor, (source, tag))

    def cancel_send(self, to: int, tag: int, waited_s: float) -> None:
        """Fails the sends to rank ``to``, of which the one with ``tag`` has timed out."""
        fault = f"rank {self._spec.ranks[to]} has not received a message with tag {tag}"
        _core.cancel_send(to, f"send timed out: {fault} for {waited_s:g} s", self._group)

    def cancel_receives(self, source: int, tag: int, waited_s: float) -> None:
        """Fails the receives for ``source`` and ``tag``, so that they take no later message."""
        sender = "any rank" if source == ANY_RANK else f"rank {self._spec.ranks[source]}"
        fault = f"no message with tag {tag} has arrived from {sender} for {waited_s:g} s"
        _core.cancel_receives(source, tag, f"recv timed out: {fault}", self._group)
        self._overdue -= self._overdue_for(source, tag)

    def _overdue_for(self, source: int, tag: int) -> set[_Receive]:
        same_tag = [work for work in self._overdue.copy() if work.tag == tag]
        return {work for work in same_tag if source == work.peer or ANY_RANK in (source, work.peer)}

    def _check_peer(self, call: str, peer: int) -> None:
        if peer == self._spec.rank:
            raise UsageError(f"{call}: rank {peer} cannot send messages to itself")


class _Message(Work):
    """A send or receive that is canceled after the group's timeout."""

    def __init__(
        self,
        p2p: PointToPoint,
        handle: _core.Handle,
        tensor: torch.Tensor,
        address: tuple[int, int],
        finish: Callable[[], None] | None = None,
    ) -> None:
        """``address`` is the peer and the tag."""
        self._p2p = p2p
        self._timeout_s = p2p._spec.timeout_s
        self.peer, self.tag = address
        Work.__init__(self, p2p._completions, (handle,), [tensor], finish)

    def _wait(self, limit_s: float | None) -> None:
        try:
            Work._wait(self, self._timeout_s if limit_s is None else limit_s)
            return
        except WaitTimeoutError:
            if limit_s is not None:
                raise
        self._cancel()
        Work._wait(self, None)  # raises StallError, unless the message has just arrived

    def _cancel(self) -> None:
        raise NotImplementedError


class _Send(_Message):
    method = "send"

    def _cancel(self) -> None:
        self._p2p.cancel_send(self.peer, self.tag, self._timeout_s)


class _Receive(_Message):
    """A receive that counts as overdue after ``wait`` times out, until the caller gets its result.

    A caller that retries with a new receive would otherwise lose a message without an error.
    """

    method = "recv"

    def _cancel(self) -> None:
        self._p2p.cancel_receives(self.peer, self.tag, self._timeout_s)

    def wait(self, timeout: timedelta | float | None = None) -> bool:
        """Blocks until the message has arrived. After ``WaitTimeoutError`` it is still expected."""
        self._p2p._overdue.discard(self)
        try:
            return Work.wait(self, timeout)
        except WaitTimeoutError:
            self._p2p._overdue.add(self)
            raise

    def is_completed(self) -> bool:
        """Returns whether the message has arrived or the receive has failed."""
        is_done = super().is_completed()
        if is_done:
            self._p2p._overdue.discard(self)
        return is_done


def _host_buffer(call: str, tensor: torch.Tensor) -> torch.Tensor:
    if tensor.layout is not torch.strided:
        raise UsageError(f"{call}: the layout {tensor.layout} is unsupported. Call to_dense()")
    return torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu")
