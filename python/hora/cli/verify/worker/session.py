"""The state that the patches of one process share, and the end of that process."""

from __future__ import annotations

import atexit
import os
import sys
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import wraps
from pathlib import Path
from typing import Any, NoReturn

from hora.cli.verify import records
from hora.cli.verify.jobs import Task
from hora.cli.verify.records import End, Reason, Step
from hora.cli.verify.worker.models import Models
from hora.cli.verify.worker.seeds import Generators


class Session:
    """The progress of the script. Not thread-safe.

    Attributes:
        step: The record of the step in progress.
        steps: The number of finished steps.
        is_training: The script has created an optimizer, or made a backward pass.
        batch_sizes: Those of the latest two batches of the training, the latest first. There are
            none while the script creates a model.
        forward_depth: The number of modules whose forward pass is running.
        is_suspended: The running code is a sampler, a dataset or a patch, and no part of a step.
        has_ended: The process is running its exit handlers.
        hint: The likely cause if the script raises now.
    """

    def __init__(self, folder: Path, task: Task, rank: int) -> None:
        self.folder = folder
        self.task = task
        self.rank = rank
        self.models = Models()
        self.generators = Generators()
        self.step = Step()
        self.steps = 0
        self.is_training = False
        self.batch_sizes: deque[int] = deque(maxlen=2)
        self.forward_depth = 0
        self.is_suspended = False
        self.has_ended = False
        self.hint = ""
        self._pid = os.getpid()

    @contextmanager
    def suspended(self) -> Iterator[None]:
        """Returns a context in which ``is_suspended`` is set."""
        before, self.is_suspended = self.is_suspended, True
        try:
            yield
        finally:
            self.is_suspended = before

    def finish_step(self) -> None:
        """Writes the record of the step. Ends the process after the last one."""
        self.step.draws |= self.generators.mark()
        records.append(self.folder, self.rank, self.step)
        self.step = Step()
        self.steps += 1
        if self.steps == self.task.steps:
            self.end(Reason.LIMIT)

    def end(self, reason: Reason, detail: str = "") -> NoReturn:
        """Writes the last record, runs the exit handlers and ends the process.

        It raises no exception, because the script might catch that, or save in a ``finally``.
        """
        has_saved = self.folder / "has_saved"
        if reason is Reason.SAVE:
            has_saved.touch()
        elif reason is Reason.FAILURE and has_saved.exists():
            reason = Reason.SAVE  # only rank 0 saves, and the others then fail in a collective
        if os.getpid() == self._pid and not self.has_ended:  # not in a child of the script
            self.has_ended = self.is_suspended = True
            records.append(self.folder, self.rank, End(reason, detail, time.monotonic_ns()))
            atexit._run_exitfuncs()  # shuts hora down, and deletes the script's temporary files
        for stream in (sys.stdout, sys.stderr):
            with suppress(Exception):  # the script may have closed or replaced it
                stream.flush()
        os._exit(int(reason is Reason.FAILURE))


def patch(owner: Any, name: str) -> Callable[[Callable[..., Any]], None]:
    """Returns a decorator that replaces a function. Its first argument is the replaced function."""

    def install(replacement: Callable[..., Any]) -> None:
        original = getattr(owner, name)

        @wraps(original)
        def call(*args: Any, **kwargs: Any) -> Any:
            return replacement(original, *args, **kwargs)

        setattr(owner, name, call)

    return install
