"""Connects the process to the tracer that redirects its files."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, partial
from typing import Any

import torch
from torch.optim.optimizer import register_optimizer_step_pre_hook

from hora.cli.verify.files import tracer
from hora.cli.verify.files.overlay import ProtectionError
from hora.cli.verify.records import Reason
from hora.cli.verify.worker.session import Session, patch


def install(session: Session) -> None:
    """Starts the tracing, or ends the process. Reports the start of the training to the tracer.

    The training starts with the first backward pass or step, because a script without an optimizer
    may save between its update and the ``zero_grad`` that ends its step.
    """
    try:
        tracer.attach(session.folder)
    except ProtectionError as error:
        session.end(Reason.FAILURE, f"{error}.")
    report = cache(partial(tracer.start_training, session.folder))
    register_optimizer_step_pre_hook(lambda *_: report())

    @patch(torch.autograd, "backward")
    def _(original: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        report()
        original(*args, **kwargs)
