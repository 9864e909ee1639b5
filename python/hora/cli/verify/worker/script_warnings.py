"""Records hora's warnings about the script, whichever filters the script has set."""

from __future__ import annotations

from hora._internal import script_warnings
from hora.cli.verify import records
from hora.cli.verify.worker.session import Session, patch
from hora.torch.loader.draw_check import DrawCheck


def install(session: Session) -> None:
    """Registers the listener, and turns off the check that the worker's equal seeds would fail."""
    script_warnings.listeners.append(
        lambda message: records.append(session.folder, session.rank, message)
    )
    patch(DrawCheck, "count_batch")(lambda *_: None)
