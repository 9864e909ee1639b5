"""A rank's view of the program that started it. The core implements every launcher."""

from __future__ import annotations

import atexit
from collections.abc import Mapping

from hora.membership import native
from hora.membership.launchers import horarun
from hora.membership.topology import Bootstrap


class Launcher:
    """Owns the bootstrap and its resources. Not thread-safe.

    csrc/hora/membership/bootstrap/launchers/launcher.h describes the methods of ``native``.
    """

    def __init__(self, environ: Mapping[str, str]) -> None:
        # The connection to horarun, which has further methods for elastic jobs.
        self.channel = native.HorarunLauncher(environ) if horarun.VARIABLE in environ else None
        self.native = self.channel or native.Launcher.create(environ)
        self.bootstrap: Bootstrap | None = None
        self.is_stale = False  # The ranks must repeat their rendezvous.

    def current_assignment(self) -> Bootstrap:
        """Returns horarun's current bootstrap without asking for a new generation. Never blocks."""
        assert self.channel
        self.channel.read_first_assignment()
        return self._update_bootstrap()

    def connect(self, timeout: float) -> Bootstrap:
        """Returns the bootstrap for the next ``init``, waiting at most ``timeout`` seconds.

        Raises UsageError for an invalid variable, and HoraError if the wait times out.

        Under horarun, a rank that has left its group waits for the next one. That wait raises
        WaitTimeoutError if ranks neither rejoin nor exit, NoNextGroupError if the job ends,
        ReleasedError if it continues without this process, and HoraError if horarun has exited.
        """
        if self.channel:
            self.channel.connect(timeout)
        elif self.bootstrap is None:
            self.native.connect(timeout)
            atexit.register(self.close)
        return self._update_bootstrap()

    def is_finished(self) -> bool:
        """Returns whether this rank has joined a group and left it again."""
        return self.native.has_joined() and self.native.has_left()

    def close(self) -> None:
        """Ends the rendezvous. The core closes the endpoint when this object is destroyed."""
        atexit.unregister(self.close)
        self.native.finish_rendezvous()

    def _update_bootstrap(self) -> Bootstrap:
        """Returns the core's bootstrap, as the same object until it changes."""
        current = Bootstrap.from_native(self.native.bootstrap())
        if self.bootstrap is None or self.bootstrap != current:
            self.bootstrap = current
        return self.bootstrap
