"""Selection of the root cause among the failures of several ranks.

A failure is *secondary* if another rank caused it. horarun, ``hora.run``, Ray and the exit hooks
all use this module, so that they report the same rank.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TypeVar

from hora.errors import (
    ErrorReason,
    HoraError,
    PeerFailedError,
    ShutDownError,
    StallError,
    WaitTimeoutError,
)

_Key = TypeVar("_Key")


@dataclass(frozen=True)
class FailureInfo:
    """The classification of one rank's failure. ``reason`` and ``ranks``: see ``HoraError``."""

    is_secondary: bool = False
    reason: ErrorReason = ErrorReason.UNSPECIFIED
    ranks: tuple[int, ...] = ()
    timed_out: bool = False  # the rank timed out while waiting for its peers
    was_killed: bool = False  # a signal killed the process


def classify_error(error: BaseException | None, rank: int) -> FailureInfo:
    """Classifies the exception that ended ``rank``, following ``raise ... from`` chains."""
    cause = error
    while cause is not None:
        if isinstance(cause, StallError):  # raised on the waiting ranks and on the late ones
            has_waited = cause.late_rank is not None and rank not in cause.ranks
            return FailureInfo(has_waited, cause.reason, cause.ranks)
        if isinstance(cause, PeerFailedError | ShutDownError):
            return FailureInfo(True, cause.reason, cause.ranks)
        cause = cause.__cause__
    if isinstance(error, HoraError):
        return FailureInfo(False, error.reason, error.ranks, isinstance(error, WaitTimeoutError))
    return FailureInfo()


def root_cause(failures: Mapping[_Key, FailureInfo]) -> _Key:
    """Returns the key of the failure that best explains the others. Ties go to the first key.

    The order of preference is: killed by a signal, own error, timed out, secondary failure.
    """

    def priority(key: _Key) -> int:
        failure = failures[key]
        return 3 if failure.is_secondary else 2 if failure.timed_out else 1 - failure.was_killed

    return min(failures, key=priority)
