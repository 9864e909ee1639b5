"""The interface between a rank and the program that started it."""

from __future__ import annotations

import atexit
import contextlib
from abc import ABC, abstractmethod
from collections.abc import Mapping

from hora.membership import native
from hora.membership.rendezvous.rendezvous import Rendezvous
from hora.membership.topology import Bootstrap


class Launcher(ABC):
    """A rank's view of its launcher. Owns the bootstrap and its resources. Not thread-safe.

    The methods are those of the class in csrc/hora/membership/bootstrap/launchers/launcher.h.
    """

    bootstrap: Bootstrap | None = None
    is_stale = False  # The ranks must repeat their rendezvous.

    @abstractmethod
    def connect(self, timeout: float) -> Bootstrap:
        """Returns the bootstrap for the next ``init``, waiting at most ``timeout`` seconds.

        Raises UsageError for an invalid variable, and HoraError if the wait times out.
        """

    @abstractmethod
    def on_rendezvous_complete(self) -> None:
        """Records that all ranks have connected."""

    @abstractmethod
    def on_group_left(self) -> None:
        """Records that this rank has left its group or failed to join it."""

    def on_rank_replaced(self) -> None:  # noqa: B027
        """Records that a new process may replace a lost rank."""

    @abstractmethod
    def is_finished(self) -> bool:
        """Returns whether this rank has joined a group and left it again."""

    @abstractmethod
    def report_init_failure(self, cause: str) -> None:
        """Reports to the reachable peers why this rank will not join. Never raises."""

    @abstractmethod
    def peer_init_error(self) -> str:
        """Returns the error that a rank has published, or "". Never raises."""

    @abstractmethod
    def close(self) -> None:
        """Releases the listener and the store server."""


class NativeLauncher(Launcher):
    """A launcher that the core implements: mpirun, srun, or none."""

    def __init__(self, launcher: native.Launcher) -> None:
        self._native = launcher

    def connect(self, timeout: float) -> Bootstrap:
        """Waits in the core, where signal handlers still run."""
        if self.bootstrap is None:
            self._native.connect(timeout)
            atexit.register(self.close)
        return self._update_bootstrap()

    def on_rendezvous_complete(self) -> None:
        """Also removes the data of the rendezvous."""
        self._native.on_rendezvous_complete()

    def on_group_left(self) -> None:
        """Notifies the core."""
        self._native.on_group_left()

    def is_finished(self) -> bool:
        """Asks the core."""
        return self._native.has_joined() and self._native.has_left()

    def report_init_failure(self, cause: str) -> None:
        """Blocks for a few seconds at most."""
        self._native.report_init_failure(cause)

    def peer_init_error(self) -> str:
        """Reads the bootstrap store."""
        return self._native.peer_init_error()

    def close(self) -> None:
        """Ends the rendezvous. The core closes the endpoint when this object is destroyed."""
        atexit.unregister(self.close)
        self._native.finish_rendezvous()

    def _update_bootstrap(self) -> Bootstrap:
        """Returns the core's bootstrap, as the same object until it changes."""
        current = Bootstrap.from_native(self._native.bootstrap())
        if self.bootstrap is None or self.bootstrap != current:
            self.bootstrap = current
        return self.bootstrap


class PythonLauncher(Launcher):
    """A launcher whose ranks find each other through Python: torchrun, Ray or Spark."""

    def __init__(self, environ: Mapping[str, str]) -> None:
        self.environ = environ
        self.rendezvous: Rendezvous | None = None  # Set only if the rendezvous used a store.
        self._has_joined = self._has_left = False

    @abstractmethod
    def _connect(self, timeout: float) -> Bootstrap:
        """Returns the bootstrap. Raises like ``connect``."""

    def _publish_error(self, message: str) -> None:
        """Publishes ``message`` where peers look for errors before there is a bootstrap."""

    def connect(self, timeout: float) -> Bootstrap:
        """Connects on the first call."""
        if self.bootstrap is None:
            self.bootstrap = self._connect(timeout)
        return self.bootstrap

    def on_rendezvous_complete(self) -> None:
        """Also removes the data of the rendezvous."""
        self._has_joined = True
        if self.rendezvous:
            self.rendezvous.on_complete()

    def on_group_left(self) -> None:
        """Keeps the bootstrap for the next group."""
        self._has_left = True

    def is_finished(self) -> bool:
        """Remains true while the ranks form another group."""
        return self._has_joined and self._has_left

    def report_init_failure(self, cause: str) -> None:
        """Blocks for a few seconds at most."""
        with contextlib.suppress(OSError, RuntimeError, ImportError):
            if self.bootstrap is None:
                self._publish_error(native.init_failure_message(cause))
                return
            message = native.init_failure_message(cause, self.bootstrap.rank)
            if self.rendezvous:  # For late ranks, which find the endpoint closed.
                self.rendezvous.store.publish_error(message)
            self.bootstrap.broadcast_init_error(self.bootstrap.rank, message)

    def peer_init_error(self) -> str:
        """Reads the bootstrap store."""
        with contextlib.suppress(OSError, RuntimeError):
            if self.rendezvous:
                return self.rendezvous.store.error()
        return ""

    def close(self) -> None:
        """Also ends an incomplete rendezvous."""
        if self.rendezvous:
            self.rendezvous.abandon()
