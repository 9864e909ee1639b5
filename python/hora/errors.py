"""The exceptions that hora raises.

``HoraError`` is a ``RuntimeError``, like Horovod's ``HorovodInternalError``. Errors caused by
invalid arguments are also ``ValueError``. Messages may change between releases; to handle an
error in code, use its class and its ``reason`` and ``ranks`` attributes.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

__all__ = [
    "DivergenceWarning",
    "ErrorReason",
    "HoraError",
    "HorovodVersionMismatchError",
    "HostsUpdatedInterrupt",
    "InternalError",
    "MismatchError",
    "NotInitializedError",
    "PeerFailedError",
    "ResourceError",
    "ShutDownError",
    "StallError",
    "UsageError",
    "WaitTimeoutError",
]


def core_import_fix(error: ImportError) -> str:
    """Returns the remedy for an ``ImportError`` of the C++ extension."""
    # The dynamic loader reports a missing library only as text.
    if any(name in str(error) for name in ("libssl", "libcrypto", "OPENSSL_")):
        return "it needs OpenSSL 3 (Debian 12, Ubuntu 22.04 or newer: apt-get install libssl3)"
    return "build it with 'pip install .' in the source tree, for the Python that runs this script"


def core_import_message(error: ImportError) -> str:
    """Returns a full message, with the remedy, for an ``ImportError`` of the C++ extension."""
    return f"hora's C++ engine cannot be loaded ({error}); {core_import_fix(error)}"


@contextmanager
def reraising(
    caught: type[Exception] | tuple[type[Exception], ...], raised: type[Exception], prefix: str = ""
) -> Iterator[None]:
    """Replaces a ``caught`` exception with a ``raised`` one whose message follows ``prefix``."""
    try:
        yield
    except caught as error:
        raise raised(f"{prefix}{error}") from None


# The values are those of ErrorReason in csrc/hora/base/status.h.
class ErrorReason(enum.IntEnum):
    """The specific cause of a ``HoraError``, which defines the meaning of ``HoraError.ranks``."""

    UNSPECIFIED = 0
    """No cause is known beyond the exception class."""
    NEVER_SUBMITTED = 1
    """``ranks`` did not submit an operation before the stall timeout."""
    UNREACHABLE = 2
    """This rank could not connect to ``ranks``."""
    PEER_INIT_FAILED = 3
    """Another rank failed to initialize. ``ranks`` is empty if its number is unknown."""
    PEER_EXITED = 4
    """Another rank exited or its host was lost. ``ranks`` is empty if its number is unknown."""
    TENSOR_COUNT_MISMATCH = 5
    """``ranks`` submitted a grouped operation with different numbers of tensors."""
    SHAPE_MISMATCH = 6
    """``ranks`` submitted an operation with different shapes."""
    CONNECTION_RESET = 7
    """The network ended a connection that hora cannot resume, such as one to a parameter server."""


class HoraError(RuntimeError):
    """Base class of every error that hora raises.

    Attributes:
        reason: The specific cause.
        ranks: The global ranks that ``reason`` refers to, in ascending order.
    """

    def __init__(
        self, *args: object, reason: int = ErrorReason.UNSPECIFIED, ranks: Iterable[int] = ()
    ) -> None:
        super().__init__(*args)
        self.reason = ErrorReason(reason)
        self.ranks = tuple(sorted(ranks))

    def _first_rank(self, reason: ErrorReason) -> int | None:
        return self.ranks[0] if self.reason is reason and self.ranks else None


class UsageError(HoraError, ValueError):
    """The call is invalid.

    A collective raises it on the calling rank only, before anything is submitted. The optimizer
    raises it on all ranks if one rank's fault would make their common step wrong.
    """


class MismatchError(HoraError):
    """The ranks disagree about an operation. Raised on every rank; the engine stays usable."""


class PeerFailedError(HoraError):
    """Another rank died or is unreachable. Call ``shutdown()`` and ``init()`` to continue."""


class StallError(HoraError):
    """A rank did not submit an operation before the stall timeout.

    The engine has stopped on all ranks. Call ``shutdown()`` and ``init()`` to restart it.
    """

    @property
    def late_rank(self) -> int | None:
        """The lowest rank that did not submit the operation, or None if that is unknown."""
        return self._first_rank(ErrorReason.NEVER_SUBMITTED)


class ShutDownError(HoraError):
    """This rank, or a rank that the operation needs, has shut down."""


class NotInitializedError(HoraError, ValueError):
    """The function was called before ``init()`` or after ``shutdown()``."""


class WaitTimeoutError(HoraError, TimeoutError):
    """A wait timed out. An operation that was submitted is still in flight."""

    @property
    def unreachable_rank(self) -> int | None:
        """The remote rank that this rank timed out connecting to, or None for other timeouts."""
        return self._first_rank(ErrorReason.UNREACHABLE)


class ResourceError(HoraError):
    """The process ran out of memory, file descriptors or another system resource."""


class InternalError(HoraError):
    """An invariant of hora was violated. This is a bug in hora."""


class DivergenceWarning(RuntimeWarning):
    """Ranks that should hold identical parameters have different ones."""

    issued = 0  # counts this process's warnings, so that checks do not repeat them

    def __init__(self, *args: object) -> None:
        super().__init__(*args)
        DivergenceWarning.issued += 1


class HostsUpdatedInterrupt(RuntimeError):
    """Raised by ``state.commit()`` in an elastic job after hosts were added or removed.

    ``hvd.elastic.run`` catches it and continues with the new ranks. As in Horovod, ``skip_sync``
    is true if hosts were only removed, so that the remaining ranks need no broadcast.
    """

    def __init__(self, skip_sync: bool = False) -> None:
        super().__init__("the hosts of this job have changed")
        self.skip_sync = skip_sync


class HorovodVersionMismatchError(ImportError):
    """Horovod's error for a build against another PyTorch version.

    hora never raises it. The class exists for scripts that catch it.
    """

    def __init__(self, name: str, version: str, installed_version: str | None) -> None:
        super().__init__(
            f"{name} {installed_version} is installed, but this was built for {name} {version}"
        )
        self.name = name
        self.version = version
        self.installed_version = installed_version
