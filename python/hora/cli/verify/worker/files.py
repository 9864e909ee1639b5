"""Connects the process to the tracer that redirects its files."""

from __future__ import annotations

from hora.cli.verify.files import tracer
from hora.cli.verify.files.overlay import ProtectionError
from hora.cli.verify.records import Reason
from hora.cli.verify.worker.session import Session


def install(session: Session) -> None:
    """Starts the tracing, or ends the process."""
    try:
        tracer.attach(session.folder, session.rank)
    except ProtectionError as error:
        session.end(Reason.FAILURE, f"{error}.")
