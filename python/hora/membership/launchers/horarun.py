"""Ranks started by horarun, which sends a bootstrap for each generation over a socket."""

from __future__ import annotations

from collections.abc import Mapping

from hora.errors import HoraError, PeerFailedError
from hora.membership import native
from hora.membership.launchers.launcher import Launcher
from hora.membership.topology import Bootstrap

VARIABLE = "HORA_BOOTSTRAP_FD"
LAUNCHER = "HORA_LAUNCHER"
ELASTIC_TIMEOUT = "HORA_ELASTIC_TIMEOUT_SECONDS"


class NoNextGroupError(PeerFailedError):
    """A rank has failed and the job ends, because it is not elastic or cannot recover."""


class ReleasedError(HoraError):
    """The job continues without this process, which may exit normally."""


class HorarunLauncher(Launcher):
    """A rank's connection to horarun. An elastic job also uses the methods of ``channel``."""

    def __init__(self, environ: Mapping[str, str]) -> None:
        self.channel = native.HorarunLauncher(environ)
        super().__init__(self.channel)

    def current_assignment(self) -> Bootstrap:
        """Returns the current bootstrap without asking for a new generation. Never blocks."""
        self.channel.read_first_assignment()
        return self._update_bootstrap()

    def connect(self, timeout: float) -> Bootstrap:
        """Returns the current bootstrap or, if this rank has left its group, waits for the next.

        Raises WaitTimeoutError if ranks neither rejoin nor exit, NoNextGroupError if the job ends,
        ReleasedError if it continues without this process, and HoraError if horarun has exited.
        """
        self.channel.connect(timeout)
        return self._update_bootstrap()
