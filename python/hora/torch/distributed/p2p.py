"""Point-to-point operations: ``send``, ``recv``, and the ``monitored_barrier`` built on them."""

from __future__ import annotations

import time
from datetime import timedelta
from typing import Any

import torch

from hora import _core
from hora.errors import ShutDownError, StallError, UsageError, WaitTimeoutError
from hora.torch.distributed.communicator import GroupSpec
from hora.torch.distributed.p2p_cuda import CudaPointToPoint
from hora.torch.distributed.work import CompletionThread, Work

ANY_RANK = -1
_BARRIER_TAG = -(2**31)  # reserved for monitored_barrier


class PointToPoint:
    """The sends and receives of one rank in one process group."""

    def __init__(self, spec: GroupSpec, group: int, completions: CompletionThread) -> None:
        """``group`` is the ID of the engine's group."""
        self._spec = spec
        self._group = group
        self._completions = completions
        self._cuda = CudaPointToPoint(spec)

    def send(self, tensor: torch.Tensor, to: int, tag: int) -> Work:
        """Starts a send. Sends and receives with the same tag match in call order."""
        self._check_peer(to)
        if tensor.is_cuda:
            return self._cuda.exchange(tensor, to, tag, is_send=True)
        dense = tensor if _core.can_read(tensor) else _empty_contiguous(tensor).copy_(tensor)
        handle = _core.send(dense, to, tag, self._group)
        timeout_message = f"rank {self._spec.ranks[to]} has not received a message with tag {tag}"
        return self._work(handle, tensor, timeout_message)

    def receive(self, tensor: torch.Tensor, source: int, tag: int) -> Work:
        """Starts a receive. ``source`` may be ``ANY_RANK``."""
        self._check_peer(source)
        if tensor.is_cuda:
            if source == ANY_RANK:
                raise UsageError("recv: CUDA tensors need an explicit source; pass src=RANK")
            return self._cuda.exchange(tensor, source, tag, is_send=False)
        buffer = tensor if _core.can_read(tensor) else _empty_contiguous(tensor)
        handle = _core.receive(buffer, source, tag, self._group)
        sender = "any rank" if source == ANY_RANK else f"rank {self._spec.ranks[source]}"
        work = self._work(handle, tensor, f"no message with tag {tag} has arrived from {sender}")
        return work if buffer is tensor else work.into(tensor, buffer)

    def apply_timeout(self) -> None:
        """Applies the group's current timeout."""
        self._cuda.apply_timeout()

    def close(self) -> None:
        """Fails the pending CUDA operations and leaves their groups."""
        self._cuda.close()

    def _check_peer(self, peer: int) -> None:
        if peer == self._spec.rank:
            raise UsageError(f"rank {peer} cannot send messages to itself")

    def _work(self, handle: _core.Handle, tensor: torch.Tensor, timeout_message: str) -> Work:
        message = _TimedOperation(handle, self._spec.timeout_s, timeout_message)
        return Work(self._completions, [message], [tensor])


class _TimedOperation:
    """A send or receive that raises ``StallError`` after the group's timeout."""

    def __init__(self, handle: _core.Handle, timeout_s: float, timeout_message: str) -> None:
        self._handle = handle
        self._timeout_s = timeout_s
        self._timeout_message = timeout_message
        self.completed = handle.completed
        self.source = handle.source

    def wait(self, timeout: float | None = None) -> Any:
        """Waits for ``timeout`` seconds, or for the group's timeout if None."""
        try:
            return self._handle.wait(self._timeout_s if timeout is None else timeout)
        except WaitTimeoutError:
            if timeout is not None:
                raise
            raise StallError(
                f"timed out: {self._timeout_message} for {self._timeout_s:g} s"
            ) from None


def _empty_contiguous(tensor: torch.Tensor) -> torch.Tensor:
    return torch.empty(tensor.shape, dtype=tensor.dtype)


def monitored_barrier(
    p2p: PointToPoint, rank: int, size: int, timeout_s: float, wait_all_ranks: bool
) -> None:
    """Runs a barrier in which every rank reports to rank 0, which then releases them.

    Raises ``StallError`` in Gloo's wording. On rank 0 it names the first missing rank or, with
    ``wait_all_ranks``, all of them.
    """
    deadline = time.monotonic() + timeout_s
    empty = torch.empty(0)

    def received_from(peer: int) -> bool:
        remaining_s = max(deadline - time.monotonic(), 0.001)
        try:
            return p2p.receive(empty, peer, _BARRIER_TAG).wait(timedelta(seconds=remaining_s))
        except (WaitTimeoutError, ShutDownError):
            return False

    if rank != 0:
        p2p.send(empty, 0, _BARRIER_TAG).wait()
        if not received_from(0):
            raise StallError(
                f"Rank {rank} successfully reached monitoredBarrier, but received errors while "
                "waiting for send/recv from rank 0: it did not release the other ranks"
            )
        return
    if timeout_s <= 0:
        raise StallError("Rank 0 timed out in monitoredBarrier: its timeout is 0")
    missing: list[int] = []
    for peer in range(1, size):
        if not received_from(peer):
            missing.append(peer)
            if not wait_all_ranks:
                break
    if missing:
        ranks = f"Rank{'s' if wait_all_ranks else ''} {', '.join(map(str, missing))}"
        raise StallError(f"{ranks} failed to pass monitoredBarrier within {timeout_s:g} s")
    for peer in range(1, size):
        p2p.send(empty, peer, _BARRIER_TAG).wait()
