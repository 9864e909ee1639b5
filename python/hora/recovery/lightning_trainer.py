"""Wraps Lightning's ``Trainer.fit``, which then commits and resumes its own checkpoints.

Lightning's checkpoint has no random number generators, and after a resumption within an epoch an
ordinary data loader starts at its first batch. Each rank therefore also saves its generators and
its position in the data. It saves the latest metrics too, which callbacks and schedulers monitor.
"""

from __future__ import annotations

import functools
import importlib
import os
import warnings
from pathlib import Path
from typing import Any

import torch
from torch.utils.data import SubsetRandomSampler

from hora.recovery.activation import notify
from hora.recovery.fingerprints import DataDigest, data_digest, model_settings, plain_settings
from hora.recovery.script_position import position_of, record_creations
from hora.recovery.training_call import TrainingCall, sharding_error
from hora.torch.elastic.state.random_state import get_random_state, set_random_state

_CHECKPOINT = "trainer.ckpt"
_SETTINGS = ("max_steps", "max_epochs", "accumulate_grad_batches", "gradient_clip_val")


@functools.cache
def patch_trainer(package: str) -> None:
    """Installs the wrappers in ``package``, once."""
    lightning = importlib.import_module(package)
    fetcher = importlib.import_module(f"{package}.loops.fetchers")._DataFetcher
    original_fit, original_iter = lightning.Trainer.fit, fetcher.__iter__

    @functools.wraps(original_fit)
    def fit(self: Any, *args: Any, **kwargs: Any) -> Any:
        if TrainingCall.is_active or not _can_recover(self, lightning):
            return original_fit(self, *args, **kwargs)
        recovery = _FitRecovery(self, lightning.Callback())
        try:
            result = original_fit(self, *args, **kwargs)
        except BaseException:
            recovery.close(has_returned=False)
            raise
        recovery.close(has_returned=True)
        return result

    @functools.wraps(original_iter)
    def start_pass(self: Any) -> Any:
        self.hora_random_state = _get_generators(self)  # it determines the order of the batches
        return original_iter(self)

    record_creations(lightning.Trainer)
    lightning.Trainer.fit, fetcher.__iter__ = fit, start_pass


def _can_recover(trainer: Any, lightning: Any) -> bool:
    strategies, strategy = lightning.strategies, trainer.strategy
    is_replicated = isinstance(strategy, strategies.DDPStrategy | strategies.SingleDeviceStrategy)
    if not is_replicated or isinstance(strategy, strategies.DeepSpeedStrategy):
        raise sharding_error(type(strategy).__name__)
    if trainer.world_size != int(os.environ["WORLD_SIZE"]):
        notify("this Trainer does not use all ranks, so it makes no commits")
        return False
    return True


class _FitRecovery:
    """Owns the hooks of one ``fit``. ``marker`` is a callback that does nothing."""

    def __init__(self, trainer: Any, marker: Any) -> None:
        self._trainer = trainer
        self._marker = marker
        self._connector = trainer._checkpoint_connector
        self._loop = trainer.fit_loop.epoch_loop
        self._call: TrainingCall | None = None
        self._position: dict[str, Any] | None = None  # this rank's file, until the first batch
        self._last_step: int | None = None  # None before the first batch
        self._epoch_generators: dict[str, Any] = {}  # from before the first batch of this epoch
        self._original_advance = self._loop.advance
        self._connector.resume_start, self._loop.advance = self._resume_start, self._advance
        self._script_position = position_of(trainer)
        self._data: DataDigest | None = None
        self._original_load_states = trainer.fit_loop._load_combined_loader_states
        trainer.fit_loop._load_combined_loader_states = self._on_new_loaders

    def close(self, *, has_returned: bool) -> None:
        """Removes the hooks and ends the call."""
        vars(self._connector).pop("resume_start", None)
        del self._loop.advance, self._trainer.fit_loop._load_combined_loader_states
        if self._marker in self._trainer.callbacks:
            self._trainer.callbacks.remove(self._marker)
        if self._call and has_returned:
            self._call.finish(self._trainer.lightning_module)
        elif self._call:
            self._call.abandon()

    def _resume_start(self, *args: Any, **kwargs: Any) -> None:
        """Gives Lightning the last commit in place of ``ckpt_path``, once the ranks have met."""
        trainer = self._trainer
        del self._connector.resume_start
        self._call = TrainingCall(
            _settings_of(trainer), self._script_position, trainer.lightning_module
        )
        trainer.callbacks.append(self._marker)
        if (directory := self._call.checkpoint) is None:
            self._connector.resume_start(*args, **kwargs)
            return
        self._position = _load(directory / f"rank-{trainer.global_rank}.pt")
        checkpoint = self._connector._loaded_checkpoint = _load(directory / _CHECKPOINT)
        for callback in trainer.checkpoint_callbacks:
            # A logger's new version directory would make the callback forget the best model.
            if dirpath := checkpoint["callbacks"].get(callback.state_key, {}).get("dirpath"):
                callback.dirpath = dirpath
        if not self._position["loaders"]:  # _restore_position skips the finished batches
            warnings.filterwarnings("ignore", "You're resuming from a checkpoint that ended before")

    def _on_new_loaders(self) -> None:
        """Runs before Lightning reads from new loaders, which may change their datasets."""
        self._data = self._digest_data()
        self._original_load_states()

    def _digest_data(self) -> DataDigest:
        if not self._trainer.is_global_zero:
            return DataDigest()
        loaders = self._trainer.fit_loop._combined_loader.flattened
        # The folds of a cross-validation may differ only in a SubsetRandomSampler.
        samplers = [*map(_sampler_of, loaders), *(s for i in loaders for s in _wrapped_sampler(i))]
        subsets = [item.indices for item in samplers if isinstance(item, SubsetRandomSampler)]
        return data_digest([*(getattr(item, "dataset", item) for item in loaders), *subsets])

    def _advance(self, fetcher: Any) -> None:
        """Runs between two batches, after the validation that follows the first of them."""
        # Lightning's tuners run this loop with other callbacks, and then undo those steps.
        if self._call and self._marker in self._trainer.callbacks:
            step, is_first = self._trainer.global_step, self._last_step is None
            if self._loop.batch_progress.current.ready == 0:
                self._epoch_generators = _get_generators(fetcher)
            self._call.data = self._data = self._data or self._digest_data()
            if is_first:
                self._call.begin(step)
                if not hasattr(fetcher, "batches"):
                    notify("a training_step that takes dataloader_iter makes no commits")
                if self._position:
                    self._restore_position(fetcher, self._position)
            elif step != self._last_step and hasattr(fetcher, "batches"):
                # The optimizer has just stepped, so no gradients are being accumulated.
                self._call.on_step_boundary(step, functools.partial(self._save, fetcher))
            self._last_step, self._position = step, None
        self._original_advance(fetcher)

    def _save(self, fetcher: Any, directory: Path) -> None:
        trainer, generators = self._trainer, _get_generators(fetcher)
        checkpoint = self._connector.dump_checkpoint(False)
        # Lightning would give all ranks the loader states of rank 0.
        loaders = checkpoint["loops"]["fit_loop"]["state_dict"].pop("combined_loader", [])
        if any(map(_wrapped_sampler, fetcher.combined_loader.flattened)):
            loaders = []  # their states lack that of the sampler, so the batches must be read again
        if trainer.is_global_zero:
            torch.save(checkpoint, directory / _CHECKPOINT)
        position = {
            "generators": [fetcher.hora_random_state, self._epoch_generators, generators],
            "loaders": loaders,
            "prefetched": fetcher.batches if loaders else [],
            "accumulate_grad_batches": trainer.accumulate_grad_batches,
            "should_stop": trainer.should_stop,
            # The public property may compute the averages of the epoch, which is a collective.
            "metrics": trainer._logger_connector._callback_metrics,
        }
        torch.save(position, directory / f"rank-{trainer.global_rank}.pt")

    def _restore_position(self, fetcher: Any, position: dict[str, Any]) -> None:
        trainer, finished = self._trainer, self._loop.batch_progress.current.ready
        at_pass_start, self._epoch_generators, at_commit = position["generators"]
        _set_generators(fetcher, at_pass_start)
        fetcher.combined_loader._load_state_dicts(position["loaders"])
        iter(fetcher)  # Lightning has started its pass before it set the sampler's epoch
        if position["loaders"]:
            fetcher.fetched += finished
            fetcher.batches[:0] = position["prefetched"]
        else:
            _set_generators(fetcher, self._epoch_generators)
            for _ in range(finished):
                next(fetcher)
        _set_generators(fetcher, at_commit)
        trainer.accumulate_grad_batches = position["accumulate_grad_batches"]
        trainer.should_stop = position["should_stop"]
        device = trainer.strategy.root_device
        for name, value in position["metrics"].items():
            on_device = value.to(device) if isinstance(value, torch.Tensor) else value
            trainer._logger_connector._callback_metrics[name] = on_device
        # Nothing of the last batch is pending. A restarting loop would skip a scheduler's step.
        self._loop.restarting = trainer.fit_loop._restarting = False


def _settings_of(trainer: Any) -> dict[str, str]:
    module, seed = trainer.lightning_module, torch.initial_seed()
    values = {name: getattr(trainer, name) for name in _SETTINGS}
    values["the seed"] = seed if seed < 1 << 32 else None  # PyTorch's own seeds are larger
    for owner in (trainer.datamodule, module):
        values |= dict(getattr(owner, "hparams", {}))
    return plain_settings(values) | model_settings(module)


def _load(path: Path) -> Any:
    return torch.load(path, map_location="cpu", weights_only=False)  # this job has written it


def _sampler_of(loader: Any) -> Any:
    batch_sampler = getattr(loader, "batch_sampler", None)
    return getattr(batch_sampler, "sampler", getattr(loader, "sampler", None))


def _wrapped_sampler(loader: Any) -> list[Any]:
    """Returns the sampler that Lightning has wrapped to split it over the ranks, or []."""
    sampler = _sampler_of(loader)
    is_wrapper = type(sampler).__name__ == "DistributedSamplerWrapper"
    return [sampler.dataset._sampler] if is_wrapper else []


def _loader_generators(fetcher: Any) -> list[torch.Generator]:
    loaders = fetcher.combined_loader.flattened
    owners = [*loaders, *map(_sampler_of, loaders)]
    owners += [sampler for loader in loaders for sampler in _wrapped_sampler(loader)]
    generators = [getattr(owner, "generator", None) for owner in owners]
    return [item for item in generators if isinstance(item, torch.Generator)]


def _get_generators(fetcher: Any) -> dict[str, Any]:
    own = [generator.get_state() for generator in _loader_generators(fetcher)]
    return {"global": get_random_state(), "loaders": own}


def _set_generators(fetcher: Any, states: dict[str, Any]) -> None:
    set_random_state(states["global"])
    for generator, state in zip(_loader_generators(fetcher), states["loaders"], strict=True):
        generator.set_state(state)
