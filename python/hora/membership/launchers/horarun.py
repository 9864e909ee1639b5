"""Ranks started by horarun, which sends a bootstrap for each generation over a socket."""

from __future__ import annotations

from hora.errors import HoraError, PeerFailedError

VARIABLE = "HORA_BOOTSTRAP_FD"
LAUNCHER = "HORA_LAUNCHER"
ELASTIC_TIMEOUT = "HORA_ELASTIC_TIMEOUT_SECONDS"


class NoNextGroupError(PeerFailedError):
    """A rank has failed and the job ends, because it is not elastic or cannot recover."""


class ReleasedError(HoraError):
    """The job continues without this process, which may exit normally."""
