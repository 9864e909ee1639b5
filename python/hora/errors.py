"""What can go wrong, by class: each message names the tensor, the ranks and how to mend it.

``HoraError`` is a ``RuntimeError``, as Horovod's ``HorovodInternalError`` is; mistakes in a call
are ``ValueError`` as well.
"""

from __future__ import annotations

import re

__all__ = [
    "DivergenceWarning",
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


def how_to_mend_core(error: ImportError) -> str:
    """What to do when the C++ engine cannot be loaded."""
    if any(name in str(error) for name in ("libssl", "libcrypto", "OPENSSL_")):
        return "it needs OpenSSL 3 (Debian 12, Ubuntu 22.04 or newer: apt-get install libssl3)"
    return "build it with 'pip install .' in the source tree, for the Python that runs this script"


def why_no_core(error: ImportError) -> str:
    """The same, for whoever has not asked about the engine."""
    return f"hora's C++ engine cannot be loaded ({error}); {how_to_mend_core(error)}"


class HoraError(RuntimeError):
    """Base of every error that hora raises."""


class UsageError(HoraError, ValueError):
    """This call cannot work; raised on this rank only, before anything is enqueued."""


class MismatchError(HoraError):
    """Ranks disagree about one tensor; raised on every rank, and the engine stays usable."""


class PeerFailedError(HoraError):
    """Another rank died or cannot be reached; shut down and initialise again to go on."""


class StallError(HoraError):
    """A rank did not submit an operation before the abort time; the engine has ended on all ranks.

    ``shutdown()`` and ``init()`` start it anew.
    """

    @property
    def late_rank(self) -> int | None:
        """The first of the ranks that did not submit it; None where they are not known."""
        found = re.search(r"\branks? (\d+)\S* never submitted", str(self))  # the engine's words
        return int(found[1]) if found else None


class ShutDownError(HoraError):
    """This rank, or one that the operation needs, has shut down."""


class NotInitializedError(HoraError, ValueError):
    """Called before ``init()`` or after ``shutdown()``."""


class WaitTimeoutError(HoraError, TimeoutError):
    """A wait with a timeout ended before the operation did; the operation goes on."""

    @property
    def unreachable_rank(self) -> int | None:
        """The rank of another host to which this one could not connect, if it waited for that."""
        found = re.search(r" has no .*channel to rank (\d+)", str(self))  # the engine's words
        return int(found[1]) if found else None


class ResourceError(HoraError):
    """Memory, file descriptors or another limit of the machine."""


class InternalError(HoraError):
    """A broken invariant of hora itself: please report it."""


class DivergenceWarning(RuntimeWarning):
    """Ranks have committed different parameters, although they train them together."""


class HostsUpdatedInterrupt(RuntimeError):
    """Hosts were added or removed: a script that catches it starts over with the new ranks.

    ``state.commit()`` of ``hvd.elastic`` raises it. ``skip_sync`` is Horovod's for only removals,
    where the ranks that are left need no broadcast.
    """

    def __init__(self, skip_sync: bool = False) -> None:
        super().__init__("the hosts of this job have changed")
        self.skip_sync = skip_sync


class HorovodVersionMismatchError(ImportError):
    """Horovod's for one that was built for another PyTorch; hora is built for none.

    Nothing raises it; the name is here for scripts that catch it.
    """

    def __init__(self, name: str, version: str, installed_version: str | None) -> None:
        super().__init__(
            f"{name} {installed_version} is installed, but this was built for {name} {version}"
        )
        self.name = name
        self.version = version
        self.installed_version = installed_version
