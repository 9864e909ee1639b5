"""One call of a trainer's ``train`` or ``fit``: when it commits, and whether it resumes.

A restarted script runs from its first line, and may train several models. A commit therefore
records the results of the earlier calls, and the settings, position, initial weights and data of
its own call. Only a call that agrees in all of them resumes from it. A shell script may also run
the script several times, so a commit records its run too.

Unseeded weights and the samples of a stream cannot be compared. A call with either resumes only if
the commit's training was unfinished, and no other training can have the same position.

The script's own checkpoint replaces a commit that is older, cannot be unpacked, or has failed a
restart. The commit stays in memory, in case that checkpoint fails too.
"""

from __future__ import annotations

import math
import os
import sys
import time
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any, ClassVar, NoReturn

import torch

from hora.config.env_vars import get_value
from hora.core.pending_checks import run_pending_checks
from hora.errors import UsageError
from hora.membership.detect import session
from hora.membership.restarts import RESTART_COUNT
from hora.recovery.activation import notify
from hora.recovery.commit_store import CommitStore, Outcome, StoredCommit
from hora.recovery.fingerprints import DataDigest, tensor_digests, weights_digest
from hora.recovery.gpu_results import wait_for_gpu_results
from hora.recovery.script_position import Position, run_number
from hora.torch.elastic.distributed.fsdp import has_shards
from hora.torch.elastic.storage.replication import digest_of

_TRAINING_TIME_PER_COMMIT_TIME = 20
# Spares import these if the rank has.
_SLOW_LIBRARIES = (
    "torch._dynamo", "torch.distributed.tensor", "hora.torch.distributed", __name__, "datasets",
    "lightning", "peft", "pytorch_lightning", "torchmetrics", "torchvision", "transformers.trainer",
)  # fmt: skip


class CommitRejectedError(Exception):
    """The trainer has resumed incorrectly, and must start again from the script's checkpoint."""


class TrainingCall:
    """Owns the commits of one call. Not thread-safe; all methods but ``abandon`` are collective.

    Rank 0 makes every decision, so only its ``settings``, position and datasets are compared.

    Attributes:
        data: The digest of the current datasets. Rank 0 must set it before ``begin``.
    """

    is_active: ClassVar[bool] = False  # a nested call, as in a callback, makes no commits
    _results: ClassVar[list[str]] = []  # the final weights of this process's earlier calls
    _settings: ClassVar[list[dict[str, str]]] = []  # the settings of this process's calls

    def __init__(
        self,
        settings: Mapping[str, str],
        position: Position,
        model: torch.nn.Module,
        read_own_step: Callable[[], int | None] = lambda: None,
    ) -> None:
        """Sets ``checkpoint`` to the directory from which the trainer must resume, or to None.

        ``read_own_step`` returns the step of the checkpoint that the script has passed, if any.
        """
        if has_shards(model):
            raise sharding_error("a model with FSDP2 or tensor parallelism")
        self._store = CommitStore()
        settings = {**settings, **position.settings}
        self._header: dict[str, Any] = {
            "earlier": list(self._results),
            "run": run_number() if self._store.rank == 0 else 0,
            "arguments": digest_of(sys.argv),
            "settings": settings,
            "is_repetition": settings in self._settings,
            **self._digest_initial_weights(model, position),
        }
        self._settings.append(settings)
        self._is_ambiguous = position.is_ambiguous
        self.data = DataDigest()
        self._fixed_interval = int(get_value("HORA_COMMIT_STEPS", os.environ))
        self._last_step = self._next_step = 0
        self._last_time = self._last_duration_s = 0.0
        self._has_begun = self._has_stepped = self._has_warned = False
        self._found: StoredCommit | None = None  # this call's commit from an earlier attempt
        self._own_step: int | None = None
        self.checkpoint: Path | None = None
        commit = self._store.find()
        action = self._store.allgather(self._choose_action(commit))[0]
        self._is_repeated = action == "repeat"
        if action == "discard":
            self._store.discard()
        elif action == "resume" and commit:
            self._found, self._own_step = commit, self._agree_on_own_step(read_own_step)
            self._restore(commit)
        TrainingCall.is_active = True

    def _agree_on_own_step(self, read: Callable[[], int | None]) -> int | None:
        """Returns the step of the script's checkpoint, or None unless all ranks can read it."""
        try:
            step = read()
        except Exception:  # the failure may have interrupted its writer
            step = None
        steps = set(self._store.allgather(step))
        return steps.pop() if len(steps) == 1 else None

    def _restore(self, commit: StoredCommit) -> None:
        """Sets ``checkpoint``, or says why the script's own arguments decide instead."""
        outcomes = self._store.outcomes(commit)
        if not (reason := self._reason_to_bypass(commit.header["step"], outcomes)):
            is_retry = Outcome.STARTED in outcomes
            self._store.set_outcome(commit, Outcome.STARTED_TWICE if is_retry else Outcome.STARTED)
            try:
                self.checkpoint = self._store.restore(commit)
                return
            except OSError as error:
                reason = str(error)
        self._store.bypass(commit)
        self._report_bypass(commit.header["step"], reason)

    def _reason_to_bypass(self, step: int, outcomes: list[Outcome]) -> str:
        if Outcome.BYPASSED in outcomes:  # the script's own start has failed
            return ""
        if self._own_step is None:  # all steps are at stake, and a lost rank is weak evidence
            has_failed = Outcome.STARTED_TWICE in outcomes or set(outcomes) == {Outcome.RAISED}
        elif self._own_step > step:
            return "the script's checkpoint is newer"
        else:  # the peers of a lost rank raise an exception too
            has_failed = not set(outcomes) <= {Outcome.NONE, Outcome.RAISED_LATER} or all(outcomes)
        return "a restart from it has already failed" if has_failed else ""

    def _report_bypass(self, step: int, reason: str) -> None:
        start = "starts as it would without hora"
        if self._own_step is not None:
            start = (
                f"resumes from the script's checkpoint of step {self._own_step}, so its result may "
                "differ from that of an uninterrupted run. For an identical result, train again "
                "without that checkpoint"
            )
        notify(f"not using the commit of step {step}: {reason}. The trainer {start}")

    def _digest_initial_weights(self, model: torch.nn.Module, position: Position) -> dict[str, str]:
        """Returns digests of all weights, and of those that every attempt must reproduce.

        Before DDP's broadcast, the unseeded weights are those that differ between two ranks.
        """
        state = model.state_dict()
        first, *others = self._store.allgather(
            tensor_digests(state) if self._store.rank < 2 else {}
        )
        second = others[0] if others else first if position.is_seeded else {}
        reproducible = {name: item for name, item in first.items() if second.get(name) == item}
        return {"weights": digest_of(first), "reproducible weights": digest_of(reproducible)}

    def _choose_action(self, commit: StoredCommit | None) -> str:
        """Returns "start", "resume", "discard", or "repeat" for a call before the commit's."""
        results = self._results
        if commit is None:
            if os.environ[RESTART_COUNT] != "0" and not results:
                notify("no complete commit is left; the training starts as in the first attempt")
            return "start"
        earlier = commit.header["earlier"]
        reason = self._reason_not_to_resume(commit)
        if len(earlier) < len(results):
            return "start"
        if self._is_from_another_run(commit):
            reason = "it is from another run of a script in this job"
        elif earlier[: len(results)] != results:
            reason = "the script's earlier trainings have given other weights than before"
        elif len(earlier) > len(results) and (reason or commit.header["is_repetition"]):
            notify(f"repeating training {len(results) + 1}; the last commit is from a later one")
            return "repeat"
        elif not reason:
            return "resume"
        notify(f"discarding the commit of step {commit.header['step']}: {reason}")
        return "discard"

    def _is_from_another_run(self, commit: StoredCommit) -> bool:
        """Returns whether a shell script has started the commit's process for another training.

        After a restart, the shell script may skip the finished runs. It may also give an unfinished
        run other arguments, such as a checkpoint or a directory with a timestamp.
        """
        own = self._header
        saved = commit.header
        if None in (own["run"], saved["run"]):
            return commit.is_finished
        names = ["run", "arguments"] if commit.is_finished else ["run"]
        return any(saved[name] != own[name] for name in names)

    def _reason_not_to_resume(self, commit: StoredCommit) -> str:
        """Returns why the commit may belong to another training, or "" if it is this call's."""
        own = self._header
        saved = commit.header
        names = saved["settings"] | own["settings"]
        changed = [n for n in names if saved["settings"].get(n) != own["settings"].get(n)]
        if all(saved[key] != own[key] for key in ("weights", "reproducible weights")):
            changed.append("the initial weights")
        if changed:
            return f"this training differs from it in {', '.join(changed)}"
        if saved["weights"] != own["weights"]:
            obstacle = "unseeded initial weights. Seed PyTorch before creating the model"
        elif not DataDigest(*saved["data"]).is_complete:
            obstacle = "the samples of this dataset. Give it a hora_fingerprint"
        else:
            return ""
        if commit.is_finished:
            return f"its training has finished, and hora cannot compare {obstacle}"
        if self._is_ambiguous:
            return (
                "it may be from another iteration of a loop that has no number or string as its "
                f"variable, and hora cannot compare {obstacle}"
            )
        return ""

    def begin(self, step: int, mismatch: str = "") -> None:
        """Must precede the first step. Raises an error if the trainer has resumed incorrectly.

        ``step`` is the number of completed steps. ``mismatch`` is a fault that the caller found.
        The error is ``UsageError``, or ``CommitRejectedError`` if the script has a checkpoint.
        """
        has_begun, self._has_begun = self._has_begun, True
        if self._found and self.checkpoint and not has_begun:
            saved = self._found.header
            if self.data != DataDigest(*saved["data"]):
                mismatch = (
                    "the training data differ from those of the commit. Seed the code that splits "
                    "or shuffles the dataset. If the attributes of an iterable dataset differ "
                    "between runs, give it a hora_fingerprint"
                )
            elif step != saved["step"]:
                mismatch = f"the trainer has resumed at step {step}"
            if mismatch := self._store.allgather(mismatch)[0]:
                self._reject(saved["step"], mismatch)
            notify(f"resuming from the commit of step {step}")
        self._last_step = step
        self._last_time = time.monotonic()
        self._next_step = step + (self._fixed_interval or 1)

    def report_differences(self, reasons: Iterable[str], wrapped_model: torch.nn.Module) -> None:
        """Prints the reasons, of any rank, why the weights may differ. Each must include a fix."""
        own = list(reasons)
        if self._store.size > 2 and _rearranges_buckets(wrapped_model):
            own.append(
                "DDP rearranges its buckets again, which can change the last bits of a sum. Set "
                "find_unused_parameters=True without static_graph, which keeps the buckets"
            )
        for reason in dict.fromkeys(item for each in self._store.allgather(own) for item in each):
            notify(f"the result may differ from that of an uninterrupted run: {reason}")

    def _reject(self, step: int, reason: str) -> NoReturn:
        self._store.discard()
        self._found = None
        if self._own_step is not None:
            self._report_bypass(step, reason)
            raise CommitRejectedError
        raise UsageError(
            f"resuming from the commit of step {step}: {reason}. hora has discarded the commit, so "
            "a further restart trains from the start"
        )

    def on_step_boundary(self, step: int, save: Callable[[Path], None]) -> None:
        """Commits if a commit is due. ``save`` writes this rank's files into a directory."""
        if step > self._last_step and not self._has_stepped:
            self._has_stepped = True  # an earlier start of the spares would delay the first step
            session.report_preload_modules(_loaded_libraries())
            if self._found:
                self._store.set_outcome(self._found, Outcome.NONE)
        if step >= self._next_step and not self._is_repeated:
            self._commit(step, save)

    def commit_start(self, save: Callable[[Path], None]) -> None:
        """Commits before the first step, unless that would replace a commit of this call."""
        if not (self._found or self._is_repeated):
            next_step = self._next_step
            self._commit(self._last_step, save)
            self._next_step = next_step

    def commit_soon(self) -> None:
        """Makes a commit due, unless the interval is fixed, so that it agrees with a new file."""
        if not self._fixed_interval:
            self._next_step = self._last_step + 1

    def _commit(self, step: int, save: Callable[[Path], None]) -> None:
        start_time = time.monotonic()
        run_pending_checks()
        error = ""
        try:
            save(self._store.next_directory())
        except Exception as cause:  # a full disk, for example, must not end the training
            error = f"rank {self._store.rank} raised {type(cause).__name__}: {cause}"
        wait_for_gpu_results()  # so the allgather succeeds only if the step has on all GPUs
        step_s = (start_time - self._last_time) / max(step - self._last_step, 1)
        commit_s = max(time.monotonic() - start_time, self._last_duration_s)
        interval = math.ceil(_TRAINING_TIME_PER_COMMIT_TIME * commit_s / max(step_s, 1e-6))
        header = {**self._header, "step": step, "data": tuple(self.data)}
        reports = self._store.allgather((error, interval, header if self._store.rank == 0 else {}))
        errors = [report[0] for report in reports if report[0]]
        _, interval, header = reports[0]
        if errors and not self._has_warned:
            self._has_warned = True
            notify(f"cannot commit step {step}, so a failure will lose more steps: {errors[0]}")
        self._store.store(None if errors else header)
        self._last_step = step
        self._last_time = time.monotonic()
        self._last_duration_s = self._last_time - start_time
        self._next_step = step + (self._fixed_interval or max(1, interval))

    def finish(self, model: torch.nn.Module) -> None:
        """Ends a call that has returned. Its last commit remains until a later call commits."""
        TrainingCall.is_active = False
        self._results.append(weights_digest(model) if self._store.rank == 0 else "")
        if self._found:
            self._store.set_outcome(self._found, Outcome.NONE)
        self._store.close()

    def abandon(self, error: BaseException) -> None:
        """Ends a call that has raised an exception, which the script may catch."""
        TrainingCall.is_active = False
        if isinstance(error, CommitRejectedError):  # all ranks repeat the call
            self._settings.pop()
            self._store.close()
            return
        self._results.append("")
        if self._found and self.checkpoint and isinstance(error, Exception):
            outcome = Outcome.RAISED_LATER if self._has_stepped else Outcome.RAISED
            self._store.set_outcome(self._found, outcome)


def report_interrupted_logs(loggers: Iterable[Any]) -> None:
    """Names the loggers that hora cannot return to a commit."""
    for logger in loggers:
        notify(
            f"{type(logger).__name__} starts a new log, or logs some steps twice, which does not "
            "change the weights. To continue one log, give it a fixed directory, version or run id"
        )


def _rearranges_buckets(model: torch.nn.Module) -> bool:
    kind = torch.nn.parallel.DistributedDataParallel
    wrappers = [module for module in model.modules() if isinstance(module, kind)]
    return any(each.static_graph or not each.find_unused_parameters for each in wrappers)


def sharding_error(kind: str) -> UsageError:
    """Returns the error for a training that is not replicated."""
    return UsageError(
        f"hora.recovery supports DDP and single devices, not {kind}. Remove the import, and resume "
        "from the trainer's checkpoints on disk"
    )


def _loaded_libraries() -> list[str]:
    """Returns the slow modules that this process has imported from installed packages."""
    models = [name for name in list(sys.modules) if name.startswith("transformers.models.")]
    names = [*_SLOW_LIBRARIES, *(name for name in models if ".modeling_" in name)]
    files = {name: str(getattr(sys.modules.get(name), "__file__", "")) for name in names}
    # A spare cannot import the script's own modules, such as a file named datasets.py.
    return [name for name in names if name.startswith("hora.") or "-packages/" in files[name]]
