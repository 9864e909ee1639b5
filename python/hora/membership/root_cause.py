"""Selection of the root cause among the failures of several ranks.

A failure is *secondary* if another rank caused it. horarun, ``hora.run``, Ray and the exit hooks
all use this module, so that they report the same rank.
"""

from __future__ import annotations

import copy
import sys
from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TypeVar

from hora.errors import (
    ErrorReason,
    HoraError,
    HostsUpdatedInterrupt,
    PeerFailedError,
    ShutDownError,
    StallError,
    WaitTimeoutError,
)

_Key = TypeVar("_Key")
RANK_LOST = (PeerFailedError, ShutDownError, StallError)
# DDP raises the error of its first bucket, after each later bucket has failed with its own message.
_wrapped_errors: deque[HoraError] = deque(maxlen=4096)


@dataclass(frozen=True)
class FailureInfo:
    """The classification of one rank's failure. ``reason`` and ``ranks``: see ``HoraError``."""

    is_secondary: bool = False
    reason: ErrorReason = ErrorReason.UNSPECIFIED
    ranks: tuple[int, ...] = ()
    timed_out: bool = False  # the rank timed out while waiting for its peers
    was_killed: bool = False  # a signal killed the process


def record_wrapped_error(error: BaseException) -> None:
    """Records the error of a future or of ``torch.ops.hora`` for ``unwrap_error``.

    PyTorch's C++ code raises such an error as a plain ``RuntimeError`` that quotes its message.
    """
    if isinstance(error, HoraError):
        _wrapped_errors.append(copy.copy(error))  # without the traceback, which holds tensors


@contextmanager
def recording_errors() -> Iterator[None]:
    """Encloses a callback of a JAX program or a TensorFlow graph, which wraps its errors too."""
    try:
        yield
    except HoraError as error:
        record_wrapped_error(error)
        raise


def find_rank_loss(error: BaseException) -> BaseException | None:
    """Returns the loss of a rank that a framework has wrapped in ``error`` or in its context.

    A script's handler or ``finally`` block may raise an error of its own after the failed step.
    """
    handled: BaseException | None = error
    while handled is not None and not isinstance(handled, (HoraError, HostsUpdatedInterrupt)):
        if isinstance(cause := unwrap_error(handled), RANK_LOST):
            return cause
        handled = handled.__context__
    return None


def unwrap_error(error: BaseException) -> BaseException:
    """Returns a copy of the ``HoraError`` that ``error`` or its causes quote, or ``error``.

    A framework's error may quote a recorded error, or the one in whose handler it was raised.
    """
    for cause in _causes(error):
        if isinstance(cause, HoraError):
            break
        if _is_framework_error(cause):
            candidates = [*_wrapped_errors, cause.__context__]
            for candidate in reversed(candidates):
                if isinstance(candidate, HoraError) and str(candidate) in str(cause):
                    return copy.copy(candidate)
    return error


def _is_framework_error(error: BaseException) -> bool:
    """Returns whether PyTorch, JAX or TensorFlow uses this class for the error of a callback."""
    classes: list[type] = []
    if jax_errors := sys.modules.get("jax.errors"):
        classes += [jax_errors.JaxRuntimeError, ValueError]  # the latter after the first call
    if tensorflow := sys.modules.get("tensorflow"):
        classes.append(tensorflow.errors.OpError)
    return type(error) is RuntimeError or isinstance(error, tuple(classes))


def _causes(error: BaseException) -> Iterator[BaseException]:
    """Yields ``error`` and its ``raise ... from`` chain, which may be circular."""
    visited = set()
    cause: BaseException | None = error
    while cause is not None and id(cause) not in visited:
        visited.add(id(cause))
        yield cause
        cause = cause.__cause__


def classify_error(error: BaseException | None, rank: int) -> FailureInfo:
    """Classifies the exception that ended ``rank``, following ``raise ... from`` chains."""
    if error is None:
        return FailureInfo()
    error = unwrap_error(error)
    for cause in _causes(error):
        if isinstance(cause, StallError):  # raised on the waiting ranks and on the late ones
            has_waited = cause.late_rank is not None and rank not in cause.ranks
            return FailureInfo(has_waited, cause.reason, cause.ranks)
        if isinstance(cause, PeerFailedError | ShutDownError):
            return FailureInfo(True, cause.reason, cause.ranks)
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
