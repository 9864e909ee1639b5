"""The state that the patches of one process share, and the end of that process."""

from __future__ import annotations

import atexit
import gc
import io
import os
import stat
import sys
import time
from collections import Counter, deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import wraps
from pathlib import Path
from typing import Any, NoReturn

from hora.cli.verify import records
from hora.cli.verify.jobs import Task
from hora.cli.verify.records import Batch, End, Reason, Site, Stage, Step
from hora.cli.verify.worker.computation import ComputationCounter
from hora.cli.verify.worker.models import Models
from hora.cli.verify.worker.replay import Replay
from hora.cli.verify.worker.seeds import Generators
from hora.cli.verify.worker.sketches import measure, named_tensors


class Session:
    """The progress of the script. Not thread-safe.

    Attributes:
        step: The record of the step in progress.
        steps: The number of finished steps.
        is_training: The script has created an optimizer, or made a backward pass.
        batches: The latest two of the training, the latest first. There are none while the script
            creates a model.
        has_results: A call has returned a ``Result`` since the latest batch.
        perturbed: The parameters that no longer have their initial values. Each has a key that is
            equal in all runs.
        forward_depth: The number of modules whose forward pass is running.
        is_suspended: The running code is a sampler, a dataset or a patch, and no part of a step.
        uses_data_parallel: The script has created a divided function.
        trial: The ``Trial``, while the worker itself runs such a function.
        replay: The random numbers of such a function, while it runs.
        has_ended: The process is running its exit handlers.
        found_generators: While it is set, a dataset draws from its other generators of PyTorch,
            instead of the global one. It has the ``identity`` of each generator.
        computation: The multiplications of the models.
        lacks_autocast: The worker has turned off an autocast of the script.
        hint: The likely cause if the script raises now.
    """

    def __init__(self, folder: Path, task: Task, rank: int) -> None:
        self.folder = folder
        self.task = task
        self.rank = rank
        self.models = Models()
        self.generators = Generators(keeps_seeds=task.keeps_noise)
        self.step = Step()
        self.steps = 0
        self.is_training = False
        self.batches: deque[Batch] = deque(maxlen=2)
        self.has_results = False
        self.perturbed: dict[object, str] = {}
        self.forward_depth = 0
        self.is_suspended = False
        self.uses_data_parallel = False
        self.trial: Any = None
        self.replay: Replay | None = None
        self.has_ended = False
        self.found_generators: set[int] | None = None
        self.computation = ComputationCounter()
        self.lacks_autocast = False
        self.hint = ""
        self._measured: Counter[tuple[Stage, str]] = Counter()  # in this step
        self._pid = os.getpid()

    def has_16_bits(self) -> bool:
        """Returns whether the script computes with 16 bits, and thus keeps its autocast."""
        return self.task.keeps_autocast or self.models.has_16_bits()

    @contextmanager
    def suspended(self) -> Iterator[None]:
        """Returns a context in which ``is_suspended`` is set."""
        before, self.is_suspended = self.is_suspended, True
        try:
            yield
        finally:
            self.is_suspended = before

    def start_batch(self, batch: Batch, *, is_recorded: bool) -> None:
        """Gives the step the same seed on all ranks, whatever the script has seeded or drawn."""
        if self.is_training and not self.is_suspended:
            self.generators.seed("step", self.steps, self.task.has_other_seeds)
            self.generators.mark()
            self.batches.appendleft(batch)
            self.has_results = False
            if is_recorded:
                self.step.batches.append(batch)

    def measure(self, stage: Stage, value: Any, module: str = "") -> None:
        """Records the tensors in a batch, or in the arguments or the result of a module."""
        self._measured[stage, module] += 1
        count = self._measured[stage, module]
        call = f" of {module}" * bool(module) + f" (no. {count} of the step)" * (count > 1)
        for path, tensor in named_tensors(value):
            if (measurement := measure(tensor)) is not None:
                self.step.measurements[Site(stage, call, path)] = measurement

    def count_noise(self) -> None:
        """Records a draw. That of a module before the batch's first ``Result`` is for its part."""
        if self.batches and not self.is_suspended and (self.has_results or not self.forward_depth):
            self.step.has_noise = True

    def finish_step(self) -> None:
        """Writes the record of the step. Ends the process after the last one."""
        if draws := self.generators.mark():
            self.step.draws |= draws
            self.step.has_noise = True
        self.step.uses_data_parallel = self.uses_data_parallel
        records.append(self.folder, self.rank, self.step)
        self.step = Step()
        self._measured.clear()
        self.steps += 1
        if self.steps == self.task.steps:
            self.end(Reason.LIMIT)

    def end(self, reason: Reason, detail: str = "") -> NoReturn:
        """Writes the last record, runs the exit handlers and ends the process.

        It raises no exception, because the script might catch that.
        """
        if os.getpid() == self._pid and not self.has_ended:  # not in a child of the script
            self.has_ended = self.is_suspended = True
            records.append(self.folder, self.rank, self.computation.summary())
            end = End(reason, detail, time.monotonic_ns(), self.lacks_autocast)
            records.append(self.folder, self.rank, end)
            atexit._run_exitfuncs()  # shuts hora down, and deletes the script's temporary files
            _flush_files()
        for stream in (sys.stdout, sys.stderr):
            with suppress(Exception):  # the script may have closed or replaced it
                stream.flush()
        os._exit(int(reason is Reason.FAILURE))


def _flush_files() -> None:
    """Completes the regular files that are still open, as the exit of the interpreter does."""
    for each in gc.get_objects():
        if type(each) in (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom):
            with suppress(OSError, ValueError, AttributeError):
                if stat.S_ISREG(os.fstat(each.fileno()).st_mode):
                    each.flush()


def patch(owner: Any, name: str) -> Callable[[Callable[..., Any]], None]:
    """Returns a decorator that replaces a function. Its first argument is the replaced function."""

    def install(replacement: Callable[..., Any]) -> None:
        original = getattr(owner, name)

        @wraps(original)
        def call(*args: Any, **kwargs: Any) -> Any:
            return replacement(original, *args, **kwargs)

        setattr(owner, name, call)

    return install
