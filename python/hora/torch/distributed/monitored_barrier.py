"""A barrier in which every rank reports to rank 0, which names the ranks that are late.

The errors use Gloo's wording, which programs search for.
"""

from __future__ import annotations

import time

import torch

from hora.errors import ErrorReason, HoraError, StallError, WaitTimeoutError
from hora.torch.distributed import flight_recorder
from hora.torch.distributed.communicator import GroupSpec
from hora.torch.distributed.dist_errors import raising_dist_errors
from hora.torch.distributed.p2p import BARRIER_TAG, PointToPoint

_MIN_WAIT_S = 0.001  # the shortest wait; the rank's message may already have arrived


@raising_dist_errors()
def monitored_barrier(
    p2p: PointToPoint, spec: GroupSpec, timeout_s: float, wait_all_ranks: bool
) -> None:
    """Blocks until all ranks have arrived, or raises ``StallError``.

    ``timeout_s`` starts when rank 0 arrives; the other ranks wait for rank 0 with the group's
    timeout. Rank 0 names the first missing rank or, with ``wait_all_ranks``, all of them.
    """
    if spec.rank != 0:
        _report(p2p, spec.rank)
        return
    if timeout_s <= 0:
        raise StallError("Rank 0 timed out in monitoredBarrier: its timeout is 0")
    deadline = time.monotonic() + timeout_s
    peers = range(1, spec.size)
    errors = {peer: error for peer in peers if (error := _await(p2p, peer, deadline))}
    missing = list(errors)
    verdict = torch.tensor(not missing, device="cpu")
    for peer in sorted(set(peers) - set(missing)):
        p2p.send(verdict, peer, BARRIER_TAG).wait()
    if missing:
        flight_recorder.dump_after_timeout()
        listed = ", ".join(map(str, missing))
        ranks = f"Ranks {listed}" if wait_all_ranks else f"Rank {missing[0]}"
        is_late = (StallError, WaitTimeoutError)
        cause = next((error for error in errors.values() if not isinstance(error, is_late)), None)
        detail = "" if cause is None else f". Original exception: {cause}"
        raise StallError(
            f"{ranks} failed to pass monitoredBarrier in {timeout_s * 1000:.0f} ms{detail}",
            reason=ErrorReason.NEVER_SUBMITTED,
            ranks=[spec.ranks[peer] for peer in missing],
        ) from cause


def _await(p2p: PointToPoint, peer: int, deadline: float) -> HoraError | None:
    """Waits for ``peer``. Returns the error if it does not arrive."""
    remaining_s = max(deadline - time.monotonic(), _MIN_WAIT_S)
    try:
        p2p.receive(torch.empty(0, device="cpu"), peer, BARRIER_TAG).wait(remaining_s)
    except HoraError as error:
        p2p.cancel_receives(peer, BARRIER_TAG, remaining_s)
        return error
    return None


def _report(p2p: PointToPoint, rank: int) -> None:
    fault = (
        f"Rank {rank} successfully reached monitoredBarrier, but received errors while waiting for "
        "send/recv from rank 0"
    )
    verdict = torch.tensor(False, device="cpu")
    try:
        p2p.send(torch.empty(0, device="cpu"), 0, BARRIER_TAG).wait()
        p2p.receive(verdict, 0, BARRIER_TAG).wait()
    except HoraError as error:
        raise type(error)(f"{fault}: {error}", reason=error.reason, ranks=error.ranks) from None
    if not verdict:
        flight_recorder.dump_after_timeout()
        raise StallError(f"{fault}: other ranks were late. The error of rank 0 names them")
