"""``monitored_barrier``: one that says who has not come."""

from __future__ import annotations

import time
from datetime import timedelta

import torch

from hora.errors import ShutDownError, StallError, WaitTimeoutError
from hora.torch.distributed.p2p import Messages

__all__ = ["monitored_barrier"]

_TAG = -(2**31)  # nobody else's


def monitored_barrier(
    messages: Messages, rank: int, size: int, patience_s: float, wait_all_ranks: bool
) -> None:
    """Rank 0 hears from all others, then lets them go.

    Raises StallError with the words that scripts know from Gloo: it names the first rank that is
    missing or, with ``wait_all_ranks``, all of them.
    """
    deadline = time.monotonic() + patience_s
    nothing = torch.empty(0)

    def comes(peer: int) -> bool:
        left_s = max(deadline - time.monotonic(), 0.001)
        try:
            return messages.receive(nothing, peer, _TAG).wait(timedelta(seconds=left_s))
        except (WaitTimeoutError, ShutDownError):
            return False

    if rank != 0:
        messages.send(nothing, 0, _TAG).wait()
        if not comes(0):
            raise StallError(
                f"Rank {rank} successfully reached monitoredBarrier, but received errors while "
                f"waiting for send/recv from rank 0: it did not let the others go"
            )
        return
    if patience_s <= 0:
        raise StallError("Rank 0 timed out in monitoredBarrier: its timeout is 0")
    missing: list[int] = []
    for peer in range(1, size):
        if not comes(peer):
            missing.append(peer)
            if not wait_all_ranks:
                break
    if missing:
        who = f"Rank{'s' if wait_all_ranks else ''} {', '.join(map(str, missing))}"
        raise StallError(f"{who} failed to pass monitoredBarrier within {patience_s:g} s")
    for peer in range(1, size):
        messages.send(nothing, peer, _TAG).wait()
