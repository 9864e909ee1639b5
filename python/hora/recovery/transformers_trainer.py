"""Wraps ``transformers.Trainer.train``, which then commits and resumes its own checkpoints."""

from __future__ import annotations

import contextlib
import copy
import functools
import json
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch
import transformers
from transformers.trainer_callback import ExportableState

from hora.recovery.activation import notify
from hora.recovery.fingerprints import data_digest, model_settings, plain_settings, weights_digest
from hora.recovery.script_position import position_of, record_creations
from hora.recovery.training_call import TrainingCall, sharding_error

_OWN_FILE = "hora.json"


@functools.cache
def patch_trainer() -> None:
    """Installs the wrappers, once."""
    record_creations(transformers.Trainer)
    original = transformers.Trainer.train

    @functools.wraps(original)
    def train(
        self: Any, resume_from_checkpoint: Any = None, trial: Any = None, *args: Any, **kwargs: Any
    ) -> Any:
        if TrainingCall.is_active or not _can_recover(self, trial):
            return original(self, resume_from_checkpoint, trial, *args, **kwargs)
        call = TrainingCall(_settings_of(self), position_of(self), self.model)
        if self.args.process_index == 0:
            call.data = data_digest([self.train_dataset])
        callback = _CommitCallback(self, call)
        # As the first callback, it commits before the others start a step or an epoch.
        self.callback_handler.callbacks.insert(0, callback)
        checkpoint = str(call.checkpoint) if call.checkpoint else resume_from_checkpoint
        try:
            output = original(self, checkpoint, trial, *args, **kwargs)
        except BaseException:
            call.abandon()
            raise
        finally:
            self.callback_handler.callbacks.remove(callback)
        call.finish(self.model)
        return output

    transformers.Trainer.train = train


def _can_recover(trainer: Any, trial: Any) -> bool:
    if trainer.is_deepspeed_enabled:
        raise sharding_error("DeepSpeed")
    if trainer.is_fsdp_enabled or trainer.is_fsdp_xla_enabled:
        raise sharding_error("FSDP")
    if getattr(trainer, "is_distributed_loading_by_transformers", False):
        raise sharding_error("a model that from_pretrained has sharded")
    if trial is not None:
        notify("the trials of a hyperparameter search make no commits")
    elif trainer.args.world_size != int(os.environ["WORLD_SIZE"]):
        notify("this Trainer does not use all ranks, so it makes no commits. On CPUs, set use_cpu")
    else:
        return True
    return False


def _settings_of(trainer: Any) -> dict[str, str]:
    source = getattr(trainer.model, "name_or_path", "")
    settings = plain_settings(vars(trainer.args)) | model_settings(trainer.model)
    return settings | {"the pretrained model": str(source)}


class _CommitCallback(transformers.TrainerCallback):
    """Commits when a step or an epoch begins, which is after the evaluation of the last one."""

    def __init__(self, trainer: Any, call: TrainingCall) -> None:
        self._trainer = trainer
        self._call = call
        self._unchecked = call.checkpoint

    def on_train_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        checkpoint, self._unchecked = self._unchecked, None
        mismatch = ""
        if checkpoint:
            saved = json.loads((checkpoint / _OWN_FILE).read_text())
            # By default, Trainer does not restore callbacks, such as the count of early stopping.
            for callback, exported in zip(self._stateful(), saved["callbacks"], strict=True):
                for name, value in exported.get("attributes", {}).items():
                    setattr(callback, name, value)
            # Trainer only logs the weights that are missing from a checkpoint.
            if args.process_index == 0 and weights_digest(self._trainer.model) != saved["weights"]:
                mismatch = "Trainer has not restored all trainable parameters of this model"
        self._call.begin(state.global_step, mismatch)

    def on_step_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self._call.on_step_boundary(state.global_step, self._save)

    on_epoch_begin = on_step_begin

    def _stateful(self) -> list[Any]:
        """Returns the callbacks with a state, in an order that a resumption does not change."""
        callbacks = self._trainer.callback_handler.callbacks
        stateful = [item for item in callbacks if isinstance(item, ExportableState)]
        return sorted(stateful, key=lambda item: type(item).__name__)

    def _save(self, directory: Path) -> None:
        """Writes what ``_save_checkpoint`` does, but neither rotates nor uploads checkpoints."""
        trainer, path = self._trainer, str(directory)
        trainer.store_flos()
        _save_model(trainer, directory)
        trainer._save_optimizer_and_scheduler(path)
        trainer._save_scaler(path)
        trainer._save_rng_state(path)
        if trainer.args.process_index == 0:
            # The saved state of TrainerControl could otherwise repeat an evaluation or stop early.
            state = copy.copy(trainer.state)
            state.stateful_callbacks = {**state.stateful_callbacks}
            state.stateful_callbacks["TrainerControl"] = transformers.TrainerControl().state()
            state.save_to_json(str(directory / "trainer_state.json"))
            callbacks = [callback.state() for callback in self._stateful()]
            own = {"callbacks": callbacks, "weights": weights_digest(trainer.model)}
            (directory / _OWN_FILE).write_text(json.dumps(own))


def _save_model(trainer: Any, directory: Path) -> None:
    """Writes the weights under the names that ``Trainer`` loads.

    ``save_model`` restores the names of the pretrained file, such as ``LayerNorm.gamma``. When it
    resumes, ``Trainer`` skips those weights.
    """
    is_plain = (
        isinstance(trainer.model, transformers.PreTrainedModel)
        and not getattr(trainer.model, "peft_config", None)
        and type(trainer)._load_from_checkpoint is transformers.Trainer._load_from_checkpoint
    )
    if not is_plain:
        with _without_progress_bars():
            trainer.save_model(str(directory), _internal_call=True)
    elif trainer.args.process_index == 0:
        torch.save(trainer.model.state_dict(), directory / transformers.utils.WEIGHTS_NAME)


@contextlib.contextmanager
def _without_progress_bars() -> Iterator[None]:
    logging = transformers.utils.logging
    was_enabled = logging.is_progress_bar_enabled()
    if was_enabled:
        logging.disable_progress_bar()
    try:
        yield
    finally:
        if was_enabled:
            logging.enable_progress_bar()
