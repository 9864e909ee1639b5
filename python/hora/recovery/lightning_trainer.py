"""Wraps Lightning's ``Trainer.fit``, which then commits and resumes its own checkpoints.

Lightning's checkpoint has no random number generators, and after a resumption within an epoch an
ordinary data loader starts at its first batch. Each rank therefore also saves its generators and
its position in the data.
"""

from __future__ import annotations

import functools
import importlib
import os
import signal
import warnings
from pathlib import Path
from typing import Any

import torch
from torch.utils.data import SubsetRandomSampler

from hora.recovery.activation import notify
from hora.recovery.fingerprints import DataDigest, data_digest, model_settings, plain_settings
from hora.recovery.lightning_files import TrainerFiles
from hora.recovery.lightning_state import TrainingState
from hora.recovery.loader_state import (
    get_state,
    samplers_of,
    set_state,
    stream_reasons,
    worker_reason,
)
from hora.recovery.script_position import position_of, record_creations
from hora.recovery.training_call import (
    CommitRejectedError,
    TrainingCall,
    report_interrupted_logs,
    sharding_error,
)

_CHECKPOINT = "trainer.ckpt"
_SETTINGS = ("max_steps", "max_epochs", "accumulate_grad_batches", "gradient_clip_val")


@functools.cache
def patch_trainer(package: str) -> None:
    """Installs the wrappers in ``package``, once."""
    lightning = importlib.import_module(package)
    fetcher = importlib.import_module(f"{package}.loops.fetchers")._DataFetcher
    original_fit = lightning.Trainer.fit
    original_iter = fetcher.__iter__

    @functools.wraps(original_fit)
    def fit(self: Any, *args: Any, **kwargs: Any) -> Any:
        if TrainingCall.is_active or not _can_recover(self, lightning):
            return original_fit(self, *args, **kwargs)
        recovery = _FitRecovery(self, lightning)
        try:
            result = original_fit(self, *args, **kwargs)
        except BaseException as error:
            recovery.close(error)
            if not isinstance(error, CommitRejectedError):
                raise
            return fit(self, *args, **kwargs)
        recovery.close(None)
        return result

    @functools.wraps(original_iter)
    def start_pass(self: Any) -> Any:
        self.hora_start_state = get_state(self.combined_loader.flattened)  # for the order
        return original_iter(self)

    record_creations(lightning.Trainer)
    lightning.Trainer.fit = fit
    fetcher.__iter__ = start_pass


def _can_recover(trainer: Any, lightning: Any) -> bool:
    strategies = lightning.strategies
    strategy = trainer.strategy
    is_replicated = isinstance(strategy, strategies.DDPStrategy | strategies.SingleDeviceStrategy)
    if not is_replicated or isinstance(strategy, strategies.DeepSpeedStrategy):
        raise sharding_error(type(strategy).__name__)
    if trainer.world_size != int(os.environ["WORLD_SIZE"]):
        notify(
            "this Trainer does not use all ranks, so it makes no commits. Set devices and "
            f"num_nodes so that their product is {os.environ['WORLD_SIZE']}"
        )
        return False
    return True


class _FitRecovery:
    """Owns the hooks of one ``fit``."""

    def __init__(self, trainer: Any, lightning: Any) -> None:
        self._trainer = trainer
        self._lightning = lightning
        self._connector = trainer._checkpoint_connector
        self._loop = trainer.fit_loop.epoch_loop
        self._marker = lightning.Callback()  # Lightning's tuners replace all callbacks for a while
        self._marker.on_fit_start = self._on_fit_start
        self._call: TrainingCall | None = None
        self._checkpoint: dict[str, Any] = {}  # of the commit, until the first batch
        self._saved: dict[str, Any] = {}  # this rank's file, until the first batch
        self._last_step: int | None = None  # None before the first batch
        self._pass: dict[str, Any] = {}  # the state before the first batch of this pass
        self._last_saves: list[int] = []  # the step of each callback's last checkpoint
        self._has_sigterm = False
        self._script_position = position_of(trainer)
        self._data: DataDigest | None = None
        self._hooks: list[tuple[Any, str]] = []
        self._original_resume = self._hook(self._connector, "resume_start", self._resume_start)
        self._original_advance = self._hook(self._loop, "advance", self._advance)
        loop = trainer.fit_loop
        self._original_start = self._hook(loop, "on_advance_start", self._on_epoch_start)
        self._original_load = self._hook(loop, "_load_combined_loader_states", self._on_new_loaders)
        # Lightning's handler starts a broadcast on one rank, which blocks while the others reduce.
        self._hook(trainer._signal_connector, "_sigterm_notifier_fn", self._on_sigterm)
        self._hook(self._loop, "_broadcast_sigterm_tensor", lambda: None)

    def _hook(self, owner: Any, name: str, function: Any) -> Any:
        """Replaces a method until ``close``, and returns the original."""
        original = getattr(owner, name, None)  # older releases lack _broadcast_sigterm_tensor
        self._hooks.append((owner, name))
        setattr(owner, name, function)
        return original

    def close(self, error: BaseException | None) -> None:
        """Removes the hooks and ends the call, which has raised ``error`` or has returned."""
        for owner, name in self._hooks:
            vars(owner).pop(name, None)
        if self._marker in self._trainer.callbacks:
            self._trainer.callbacks.remove(self._marker)
        if self._call is None:
            return
        self._files.close()
        if error is not None:
            self._call.abandon(error)
            return
        self._call.finish(self._trainer.lightning_module)
        for path in self._files.outdated():
            notify(
                f"{path} was changed or lost in a failed attempt, and does not match its score. "
                "Validate it again before you use it"
            )

    @property
    def _loaders(self) -> list[Any]:
        return list(self._trainer.fit_loop._combined_loader.flattened)

    @property
    def _repeats_epoch_start(self) -> bool:
        """Whether Lightning runs ``on_train_epoch_start`` in a resumed epoch, as before 2.5."""
        return not hasattr(self._trainer.fit_loop, "restarted_mid_epoch")

    def _resume_start(self, *args: Any, **kwargs: Any) -> None:
        """Loads the last commit in place of ``ckpt_path``, once the ranks have met."""
        trainer = self._trainer
        connector = self._connector
        del connector.resume_start

        def read_own_step() -> int | None:
            self._original_resume(*args, **kwargs)
            step: int | None = connector._loaded_checkpoint.get("global_step")
            return step

        self._state = TrainingState(trainer, self._lightning)
        self._files = TrainerFiles(trainer, self._lightning)
        self._call = TrainingCall(
            _settings_of(trainer), self._script_position, trainer.lightning_module, read_own_step
        )
        trainer.callbacks.append(self._marker)
        if (directory := self._call.checkpoint) is None:
            if not connector._loaded_checkpoint:
                self._original_resume(*args, **kwargs)
            return
        connector._loaded_checkpoint = {}
        connector._ckpt_path = None
        self._saved = _load(directory / f"rank-{trainer.global_rank}.pt", None)
        self._checkpoint = _load(directory / _CHECKPOINT, "cpu")
        self._files.reopen(self._saved["files"])
        if not self._state.has_finder:
            self._state.load_early(self._checkpoint)
        if not self._saved["loaders"]:  # _restore_position skips the finished batches
            warnings.filterwarnings("ignore", "You're resuming from a checkpoint that ended before")

    def _on_fit_start(self, *_: Any) -> None:
        """Lets Lightning restore its loops. The optimizers may not have all their groups yet."""
        if self._checkpoint:
            if self._state.has_finder:
                self._state.load_early(self._checkpoint)
            deferred: dict[str, Any] = {"optimizer_states": [], "lr_schedulers": []}
            self._connector._loaded_checkpoint = self._checkpoint | deferred

    def _on_epoch_start(self) -> None:
        if self._marker in self._trainer.callbacks:
            self._state.attributes.on_set_up()
            if self._saved and self._repeats_epoch_start:
                with self._state.starting_epoch(self._saved["state"]):
                    self._original_start()
                return
        self._original_start()

    def _on_sigterm(self, *_: Any) -> None:
        self._has_sigterm = True

    def _on_new_loaders(self) -> None:
        """Runs before Lightning reads from new loaders, which may change their datasets."""
        self._data = self._digest_data()
        self._original_load()

    def _digest_data(self) -> DataDigest:
        if not self._trainer.is_global_zero:
            return DataDigest()
        loaders = self._loaders
        # The folds of a cross-validation may differ only in a SubsetRandomSampler.
        samplers = [item for loader in loaders for item in samplers_of(loader)]
        subsets = [item.indices for item in samplers if isinstance(item, SubsetRandomSampler)]
        return data_digest([*(getattr(item, "dataset", item) for item in loaders), *subsets])

    def _advance(self, fetcher: Any) -> None:
        """Runs between two batches, after the validation that follows the first of them."""
        trainer = self._trainer
        if self._call and self._marker in trainer.callbacks:
            self._on_batch_boundary(self._call, fetcher)
        if trainer.strategy.reduce_boolean_decision(self._has_sigterm, all=False):
            trainer._signal_connector.received_sigterm = True
            # Without a code, the unfinished training would exit with status 0.
            raise self._lightning.utilities.exceptions.SIGTERMException(128 + signal.SIGTERM)
        self._original_advance(fetcher)

    def _on_batch_boundary(self, call: TrainingCall, fetcher: Any) -> None:
        step = self._trainer.global_step
        is_first = self._last_step is None
        can_commit = hasattr(fetcher, "batches")
        save = functools.partial(self._save, fetcher)
        finished = self._loop.batch_progress.current.ready
        if is_first or not finished:  # after ckpt_path, a pass may start within an epoch
            self._pass = {"state": get_state(self._loaders), "start": finished}
        call.data = self._data = self._data or self._digest_data()
        if is_first:
            call.begin(step)
            if not can_commit:
                notify(
                    "a training_step that takes dataloader_iter makes no commits. Define "
                    "training_step(self, batch, batch_idx) instead"
                )
            elif self._saved:
                call.report_differences(self._restore(fetcher), self._trainer.strategy.model)
            elif self._files.savers and not step:  # a restart must know which files are its own
                call.commit_start(save)
        saves = [saver._last_global_step_saved for saver in self._files.savers]
        if not is_first and saves != self._last_saves:
            call.commit_soon()
        if not is_first and step != self._last_step and can_commit:
            call.on_step_boundary(step, save)  # the optimizer has just stepped
        self._last_step = step
        self._last_saves = saves

    def _save(self, fetcher: Any, directory: Path) -> None:
        trainer = self._trainer
        at_commit = get_state(self._loaders)
        checkpoint = self._state.dump_checkpoint()
        # Lightning would give all ranks the loader states of rank 0.
        loaders = checkpoint["loops"]["fit_loop"]["state_dict"].pop("combined_loader", [])
        samplers = [type(item).__name__ for each in self._loaders for item in samplers_of(each)]
        if "DistributedSamplerWrapper" in samplers:
            loaders = []  # their states lack that of the sampler, so the batches must be read again
        if trainer.is_global_zero:
            torch.save(checkpoint, directory / _CHECKPOINT)
        saved = {
            "loader states": [fetcher.hora_start_state, at_commit],
            "pass": self._pass,
            "loaders": loaders,
            "prefetched": fetcher.batches,
            "state": self._state.dump(),
            "files": self._files.dump(),
        }
        torch.save(saved, directory / f"rank-{trainer.global_rank}.pt")

    def _restore(self, fetcher: Any) -> list[str]:
        """Returns to the commit within its epoch. Returns the reasons why that is not exact."""
        saved = self._saved
        checkpoint = self._checkpoint
        self._saved = {}
        self._checkpoint = {}
        if not self._repeats_epoch_start:
            self._state.start_epoch(saved["state"])
        reasons = self._state.load(checkpoint, saved["state"])
        self._files.restore_logs(saved["files"])
        report_interrupted_logs(self._files.other_loggers)
        reasons += self._restore_position(fetcher, saved)
        # Nothing of the last batch is pending. A restarting loop would skip a scheduler's step.
        self._loop.restarting = self._trainer.fit_loop._restarting = False
        validation = getattr(self._loop.val_loop._combined_loader, "flattened", [])
        for loader in (*self._loaders, *validation):
            is_continued = saved["loaders"] and getattr(loader, "num_workers", 0)
            if getattr(loader, "persistent_workers", False):
                reasons.append(
                    "a loader with persistent_workers changes the random numbers. Set it to False"
                )
            elif is_continued and hasattr(loader, "state_dict"):
                reasons.append(worker_reason(loader))
        return reasons

    def _restore_position(self, fetcher: Any, saved: dict[str, Any]) -> list[str]:
        reasons: list[str] = []
        loaders = self._loaders
        finished = self._loop.batch_progress.current.ready
        at_pass_start, at_commit = saved["loader states"]
        self._pass = saved["pass"]
        set_state(loaders, at_pass_start)
        fetcher.combined_loader._load_state_dicts(saved["loaders"])
        iter(fetcher)  # Lightning has started its pass before it set the sampler's epoch
        if saved["loaders"]:
            fetcher.fetched += finished
            fetcher.batches[:0] = saved["prefetched"]
        else:
            fetcher.fetched += self._pass["start"]
            set_state(loaders, self._pass["state"])
            for index in range(count := finished - self._pass["start"]):
                before = get_state(loaders) if 0 < index == count - 1 else None
                next(fetcher)
                reasons += stream_reasons(loaders, before) if before else []
            fetcher.batches[:] = saved["prefetched"]
        set_state(loaders, at_commit)
        return reasons


def _settings_of(trainer: Any) -> dict[str, str]:
    module = trainer.lightning_module
    seed = torch.initial_seed()
    values = {name: getattr(trainer, name) for name in _SETTINGS}
    values["the seed"] = seed if seed < 1 << 32 else None  # PyTorch's own seeds are larger
    for owner in (trainer.datamodule, module):
        values |= dict(getattr(owner, "hparams", {}))
    return plain_settings(values) | model_settings(module)


def _load(path: Path, device: str | None) -> Any:
    return torch.load(path, map_location=device, weights_only=False)  # this job has written it
