"""One call of a trainer's ``train`` or ``fit``: when it commits, and whether it resumes.

A restarted script runs from its first line, and may train several models. A commit therefore
records the results of the earlier calls, and the settings and data of its own call. Only a call
that agrees in all of them resumes from it.
"""

from __future__ import annotations

import math
import os
import sys
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, ClassVar, NoReturn

import torch

from hora.config.env_vars import get_value
from hora.errors import UsageError
from hora.membership.detect import session
from hora.membership.restarts import RESTART_COUNT
from hora.recovery.activation import notify
from hora.recovery.commit_store import CommitStore, StoredCommit
from hora.recovery.fingerprints import data_digest, weights_digest
from hora.recovery.gpu_results import wait_for_gpu_results

_TRAINING_TIME_PER_COMMIT_TIME = 20
# Spares import these if the rank has.
_SLOW_LIBRARIES = (
    "torch._dynamo", "torch.distributed.tensor", "hora.torch.distributed", __name__, "datasets",
    "lightning", "peft", "pytorch_lightning", "torchmetrics", "torchvision", "transformers.trainer",
)  # fmt: skip


class TrainingCall:
    """Owns the commits of one call. Not thread-safe; all methods but ``abandon`` are collective.

    Rank 0 makes every decision, so only its ``settings``, model and dataset are compared.
    """

    is_active: ClassVar[bool] = False  # a nested call, as in a callback, makes no commits
    _results: ClassVar[list[str]] = []  # the final weights of this process's earlier calls

    def __init__(self, settings: Mapping[str, str]) -> None:
        """Sets ``checkpoint`` to the directory from which the trainer must resume, or to None."""
        self._store = CommitStore()
        self._header: dict[str, Any] = {"earlier": list(self._results), "settings": dict(settings)}
        self._resumed: StoredCommit | None = None
        self._fixed_interval = int(get_value("HORA_COMMIT_STEPS", os.environ))
        self._last_step = self._next_step = 0
        self._last_time = self._last_duration_s = 0.0
        self._has_spare = self._has_warned = False
        self.checkpoint: Path | None = None
        commit = self._store.find()
        action = self._store.allgather(self._choose_action(commit))[0]
        self._is_repeated = action == "repeat"
        if action == "discard":
            self._store.discard()
        elif action == "resume" and commit:
            self._resumed, self.checkpoint = commit, self._store.restore(commit)
        TrainingCall.is_active = True

    def _choose_action(self, commit: StoredCommit | None) -> str:
        """Returns "start", "resume", "discard", or "repeat" for a call before the commit's."""
        results, settings = self._results, self._header["settings"]
        if commit is None:
            if os.environ[RESTART_COUNT] != "0" and not results:
                notify("no complete commit is left; the training starts as in the first attempt")
            return "start"
        earlier, saved = commit.header["earlier"], commit.header["settings"]
        if len(earlier) < len(results):
            return "start"
        if earlier[: len(results)] != results:
            reason = "the script's earlier trainings have given other weights than before"
        elif len(earlier) > len(results):
            notify(f"repeating training {len(results) + 1}; the last commit is from a later one")
            return "repeat"
        elif changed := [
            name for name in saved | settings if saved.get(name) != settings.get(name)
        ]:
            reason = f"this training differs from it in {', '.join(changed)}"
        else:
            return "resume"
        notify(f"discarding the commit of step {commit.header['step']}: {reason}")
        return "discard"

    def begin(self, step: int, dataset: Any, mismatch: str = "") -> None:
        """Must precede the first step. Raises UsageError if the trainer has resumed incorrectly.

        ``step`` is the number of completed steps. ``mismatch`` is a fault that the caller found.
        """
        digest = self._header["data"] = data_digest(dataset) if self._store.rank == 0 else None
        resumed, self._resumed = self._resumed, None
        if resumed:
            saved = resumed.header
            if digest and saved["data"] and digest != saved["data"]:
                mismatch = (
                    "the training data differ from those of the commit. Seed the code that splits "
                    "or shuffles the dataset"
                )
            elif step != saved["step"]:
                mismatch = f"the trainer has resumed at step {step}"
            if mismatch := self._store.allgather(mismatch)[0]:
                self._reject(saved["step"], mismatch)
            notify(f"resuming from the commit of step {step}")
        self._last_step, self._last_time = step, time.monotonic()
        self._next_step = step + (self._fixed_interval or 1)

    def _reject(self, step: int, reason: str) -> NoReturn:
        self._store.discard()
        raise UsageError(
            f"resuming from the commit of step {step}: {reason}. hora has discarded the commit, so "
            "a further restart trains from the start"
        )

    def on_step_boundary(self, step: int, save: Callable[[Path], None]) -> None:
        """Commits if a commit is due. ``save`` writes this rank's files into a directory."""
        if step > self._last_step and not self._has_spare:
            self._has_spare = True  # an earlier start of the spares would delay the first step
            session.report_preload_modules(_loaded_libraries())
        if step < self._next_step or self._is_repeated:
            return
        start_time, error = time.monotonic(), ""
        try:
            save(self._store.next_directory())
        except Exception as cause:  # a full disk, for example, must not end the training
            error = f"rank {self._store.rank} raised {type(cause).__name__}: {cause}"
        wait_for_gpu_results()  # so the allgather succeeds only if the step has on all GPUs
        step_s = (start_time - self._last_time) / (step - self._last_step)
        commit_s = max(time.monotonic() - start_time, self._last_duration_s)
        interval = math.ceil(_TRAINING_TIME_PER_COMMIT_TIME * commit_s / max(step_s, 1e-6))
        reports = self._store.allgather((error, interval, {**self._header, "step": step}))
        errors = [report[0] for report in reports if report[0]]
        _, interval, header = reports[0]
        if errors and not self._has_warned:
            self._has_warned = True
            notify(f"cannot commit step {step}, so a failure will lose more steps: {errors[0]}")
        self._store.store(None if errors else header)
        self._last_step, self._last_time = step, time.monotonic()
        self._last_duration_s = self._last_time - start_time
        self._next_step = step + (self._fixed_interval or max(1, interval))

    def finish(self, model: torch.nn.Module) -> None:
        """Ends a call that has returned. Its last commit remains until a later call commits."""
        TrainingCall.is_active = False
        self._results.append(weights_digest(model) if self._store.rank == 0 else "")
        self._store.close()

    def abandon(self) -> None:
        """Ends a call that has raised an exception, which the script may catch."""
        TrainingCall.is_active = False
        self._results.append("")


def _loaded_libraries() -> list[str]:
    """Returns the slow modules that this process has imported from installed packages."""
    models = [name for name in list(sys.modules) if name.startswith("transformers.models.")]
    names = [*_SLOW_LIBRARIES, *(name for name in models if ".modeling_" in name)]
    files = {name: str(getattr(sys.modules.get(name), "__file__", "")) for name in names}
    # A spare cannot import the script's own modules, such as a file named datasets.py.
    return [name for name in names if name.startswith("hora.") or "-packages/" in files[name]]
