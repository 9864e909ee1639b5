"""``send`` and ``recv``: messages of the engine, and those between GPUs."""

from __future__ import annotations

from typing import Any

import torch

from hora import _core
from hora.errors import StallError, UsageError, WaitTimeoutError
from hora.torch.distributed.communicator import Membership
from hora.torch.distributed.p2p_cuda import DeviceMessages
from hora.torch.distributed.work import Finisher, Work

__all__ = ["ANY_RANK", "Messages"]

ANY_RANK = -1


class Messages:
    """Those of one rank in one process group."""

    def __init__(self, membership: Membership, group: int, finisher: Finisher) -> None:
        """``group`` is the number of the engine's group."""
        self._membership = membership
        self._group = group
        self._finisher = finisher
        self._on_devices = DeviceMessages(membership)

    def send(self, tensor: torch.Tensor, to: int, tag: int) -> Work:
        """Returns at once. Meets the ``receive`` with the same tag, in the order of the calls."""
        self._check(to)
        if tensor.is_cuda:
            return self._on_devices.exchange(tensor, to, tag, is_mine=True)
        dense = tensor if _core.can_read(tensor) else _dense(tensor).copy_(tensor)
        handle = _core.send(dense, to, tag, self._group)
        return self._work(handle, tensor, f"rank {to} has not taken a message with tag {tag}")

    def receive(self, tensor: torch.Tensor, source: int, tag: int) -> Work:
        """The same for the other end; ``source`` may be ``ANY_RANK``."""
        self._check(source)
        if tensor.is_cuda:
            if source == ANY_RANK:
                raise UsageError("GPUs receive from a given rank only: say recv(…, src=RANK)")
            return self._on_devices.exchange(tensor, source, tag, is_mine=False)
        who = "any rank" if source == ANY_RANK else f"rank {source}"
        problem = f"no message with tag {tag} has come from {who}"
        come = tensor if _core.can_read(tensor) else _dense(tensor)
        work = self._work(_core.receive(come, source, tag, self._group), tensor, problem)
        return work if come is tensor else work.into(tensor, come)

    def apply_patience(self) -> None:
        """After that of the group has changed."""
        self._on_devices.apply_patience()

    def close(self) -> None:
        """Ends what is open."""
        self._on_devices.close()

    def _check(self, peer: int) -> None:
        if peer == self._membership.rank:
            raise UsageError(f"rank {peer} cannot send messages to itself")

    def _work(self, handle: _core.Handle, tensor: torch.Tensor, problem: str) -> Work:
        message = _Message(handle, self._membership.patience_s, problem)
        return Work(self._finisher, [message], [tensor])


class _Message:
    """An operation that waits as long as its group says."""

    def __init__(self, handle: _core.Handle, patience_s: float, problem: str) -> None:
        self._handle = handle
        self._patience_s = patience_s
        self._problem = problem
        self.completed = handle.completed
        self.source = handle.source

    def wait(self, timeout: float | None = None) -> Any:
        """As of a handle."""
        try:
            return self._handle.wait(self._patience_s if timeout is None else timeout)
        except WaitTimeoutError:
            if timeout is not None:
                raise
            raise StallError(f"{self._problem} for {self._patience_s:g} s") from None


def _dense(tensor: torch.Tensor) -> torch.Tensor:
    return torch.empty(tensor.shape, dtype=tensor.dtype)
