"""The interface between a rank and the program that started it, and parsers for its variables."""

from __future__ import annotations

import contextlib
import os
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from typing import ClassVar

from hora.errors import UsageError
from hora.membership.rendezvous.bootstrap_store import init_failure_message
from hora.membership.rendezvous.local_error_store import LocalErrorStore
from hora.membership.rendezvous.rendezvous import Rendezvous
from hora.membership.topology import MAX_SIZE, Bootstrap, RankTopology, single_rank_bootstrap


class Launcher(ABC):
    """A rank's view of its launcher. Owns the bootstrap and its resources. Not thread-safe."""

    name: ClassVar[str]  # The value of Bootstrap.launcher.
    variables: ClassVar[tuple[str, ...]]  # A change to any of these selects a different job.

    def __init__(self, environ: Mapping[str, str]) -> None:
        self.environ = environ
        self.bootstrap: Bootstrap | None = None
        self.rendezvous: Rendezvous | None = None  # Set only if the rendezvous used a store.
        self.has_joined = False  # All ranks of the current generation have connected.
        self.has_left = False  # This rank has left that generation or failed to join it.
        self.is_stale = False  # The ranks must repeat their rendezvous.

    @classmethod
    @abstractmethod
    def matches(cls, environ: Mapping[str, str]) -> bool:
        """Returns whether this launcher's variables are present, even if they are invalid."""

    @abstractmethod
    def _connect(self, timeout: float) -> Bootstrap:
        """Returns the first bootstrap. Raises like ``connect``."""

    def _publish_error(self, message: str) -> None:  # noqa: B027
        """Publishes ``message`` where peers look for errors before there is a bootstrap."""

    def connect(self, timeout: float) -> Bootstrap:
        """Returns the bootstrap for the next ``init``, waiting at most ``timeout`` seconds.

        Raises UsageError for an invalid variable, and HoraError if the wait times out.
        """
        if self.bootstrap is None:
            self.bootstrap = self._connect(timeout)
        return self.bootstrap

    def on_rendezvous_complete(self) -> None:
        """Records that all ranks have connected."""
        self.has_joined = True
        if self.rendezvous:
            self.rendezvous.on_complete()

    def on_rank_replaced(self) -> None:  # noqa: B027
        """Records that a new process may replace a lost rank."""

    def report_init_failure(self, cause: object) -> None:
        """Reports to the reachable peers why this rank will not join. Never raises."""
        with contextlib.suppress(OSError, RuntimeError, ImportError):
            if self.bootstrap is None:
                self._publish_error(init_failure_message(cause))
                return
            message = init_failure_message(cause, self.bootstrap.rank)
            if self.rendezvous:  # For late ranks, which find the endpoint closed.
                self.rendezvous.store.publish_error(message)
            self.bootstrap.broadcast_init_error(self.bootstrap.rank, message)

    def close(self) -> None:
        """Closes the listener and the store server."""
        if self.bootstrap and self.bootstrap.listen_fd is not None:
            os.close(self.bootstrap.listen_fd)
        if self.rendezvous:
            self.rendezvous.close()


class NoLauncher(Launcher):
    """The fallback for a process that was started directly: a job with one rank."""

    name = "none"
    variables = ()

    @classmethod
    def matches(cls, environ: Mapping[str, str]) -> bool:
        """Returns True."""
        return True

    def _connect(self, timeout: float) -> Bootstrap:
        return single_rank_bootstrap(self.name)

    def _publish_error(self, message: str) -> None:
        # This process may be a rank whose launcher variables were removed.
        LocalErrorStore.for_daemon().publish_error(message)


def require_all(environ: Mapping[str, str], names: Sequence[str], launcher: str) -> None:
    """Raises UsageError unless all of the variables are set."""
    missing = [name for name in names if name not in environ]
    if missing:
        present = [name for name in names if name in environ]
        raise UsageError(
            f"{', '.join(missing)} not set although {', '.join(present)} set: {launcher} sets all "
            "of them; unset them all for a single process"
        )


def require_equal(environ: Mapping[str, str], pairs: Mapping[str, str], launcher: str) -> None:
    """Raises UsageError if two variables that should have the same value differ."""
    for name, other in pairs.items():
        if name in environ and environ.get(other, environ[name]) != environ[name]:
            raise UsageError(
                f"{name}={environ[name]!r}, but {other}={environ[other]!r}: {launcher} sets both "
                "to the same value"
            )


def read_topology(environ: Mapping[str, str], names: Sequence[str]) -> RankTopology:
    """Reads the variables for rank, size and, if ``names`` has four, local rank and local size."""
    size = parse_int(names[1], environ[names[1]], 1, MAX_SIZE)
    rank = parse_int(names[0], environ[names[0]], 0, size - 1)
    if len(names) == 2:
        return RankTopology.partial(rank, size)
    local_size = parse_int(names[3], environ[names[3]], 1, size)
    local_rank = parse_int(names[2], environ[names[2]], 0, local_size - 1)
    return RankTopology.partial(rank, size, local_rank, local_size)


def parse_int(name: str, value: str, low: int, high: int) -> int:
    """Parses the value of a variable. Raises UsageError with its name and the valid range."""
    # Check the length first: int() is slow for very long input, and raises from Python 3.11 on.
    if value.isascii() and value.isdigit() and len(value) <= 10 and low <= int(value) <= high:
        return int(value)
    raise UsageError(f"{name}={value!r} is not a whole number from {low} to {high}")
