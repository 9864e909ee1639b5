"""Wraps ``transformers.Trainer.train``, which then commits and resumes its own checkpoints.

Each rank adds a file with its position in the data, the sum of its losses, and the attributes that
the training has changed.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import json
import os
import time
import traceback
from collections.abc import Iterator
from pathlib import Path
from typing import Any, cast

import torch
import transformers
from transformers.trainer_callback import ExportableState
from transformers.trainer_utils import get_last_checkpoint

from hora._internal.framework_support import is_at_least
from hora.recovery.activation import notify
from hora.recovery.attribute_state import AttributeState, Owner
from hora.recovery.attributes import is_library_class, library_attributes
from hora.recovery.fingerprints import (
    data_digest,
    model_settings,
    plain_settings,
    trainable_names,
    weights_digest,
)
from hora.recovery.script_position import position_of, record_creations
from hora.recovery.training_call import (
    CommitRejectedError,
    TrainingCall,
    report_interrupted_logs,
    sharding_error,
)
from hora.recovery.transformers_batches import Batches

_STATE_FILE = "trainer_state.json"
_CPU_PRIORITY = 10  # of PyTorch's deserializer; no two may have the same priority
_LOSS_FIELDS = (
    "_total_loss_scalar",
    "_globalstep_last_logged",
    "_initial_global_step",
    "current_flos",
)


@functools.cache
def patch_trainer() -> None:
    """Installs the wrappers, once."""
    record_creations(transformers.Trainer)
    if not is_at_least("transformers", "5.19.0"):
        _allow_loading_onto_indexed_cpu()
    original = transformers.Trainer.train

    @functools.wraps(original)
    def train(
        self: Any, resume_from_checkpoint: Any = None, trial: Any = None, *args: Any, **kwargs: Any
    ) -> Any:
        if TrainingCall.is_active or not _can_recover(self, trial):
            return original(self, resume_from_checkpoint, trial, *args, **kwargs)
        read_own_step = functools.partial(_step_of, self, resume_from_checkpoint)
        call = TrainingCall(_settings_of(self), position_of(self), self.model, read_own_step)
        if self.args.process_index == 0:
            call.data = data_digest([self.train_dataset])
        checkpoint = str(call.checkpoint) if call.checkpoint else resume_from_checkpoint
        try:
            with _CommitCallback(self, call).installed():
                output = original(self, checkpoint, trial, *args, **kwargs)
        except BaseException as error:
            call.abandon(error)
            if not isinstance(error, CommitRejectedError):
                raise
            return train(self, resume_from_checkpoint, trial, *args, **kwargs)
        call.finish(self.model)
        return output

    transformers.Trainer.train = train


def _allow_loading_onto_indexed_cpu() -> None:
    """Lets ``torch.load`` accept "cpu:0", which ``Trainer`` passes on several CPU ranks."""

    def restore(storage: Any, location: str) -> Any:
        return storage if location.startswith("cpu:") else None

    torch.serialization.register_package(_CPU_PRIORITY + 1, lambda _: None, restore)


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


def _step_of(trainer: Any, checkpoint: Any) -> int | None:
    """Returns the step of a ``resume_from_checkpoint``."""
    path = get_last_checkpoint(trainer.args.output_dir) if checkpoint is True else checkpoint
    return int(json.loads(Path(path, _STATE_FILE).read_text())["global_step"]) if path else None


class _CommitCallback(transformers.TrainerCallback):
    """Commits when a step begins, which is after the evaluation of the last one.

    After a resumption, the other callbacks see the beginning of the training and of the epoch
    again. This callback then loads the commit once more, so that no effect occurs twice.
    """

    def __init__(self, trainer: Any, call: TrainingCall) -> None:
        self._trainer = trainer
        self._call = call
        self._batches = Batches(trainer)
        self._file = f"hora-{trainer.args.process_index}.pt"
        self._saved: dict[str, Any] = {}  # this rank's file, until the epoch has begun
        if call.checkpoint:
            self._saved = torch.load(call.checkpoint / self._file, weights_only=False)
        self._trained = set(self._saved.get("trained", ()))  # the parameters that may have changed
        self._earlier_s: float = self._saved.get("seconds", 0.0)
        self._start_time = time.monotonic()
        self._eval_on_start = trainer.args.eval_on_start

    @contextlib.contextmanager
    def installed(self) -> Iterator[None]:
        """Adds this callback and its hooks to the trainer."""
        trainer = self._trainer
        handler = self._trainer.callback_handler
        hooks: list[tuple[Any, str, Any]] = [
            (trainer, "get_batch_samples", self._batches.fetch),
            (handler, "on_epoch_begin", self._begin_epoch),
        ]
        if hasattr(trainer, "_finalize_training"):  # before 5.3, the runtime omits earlier attempts
            hooks.append((trainer, "_finalize_training", self._finalize))
        with contextlib.ExitStack() as stack:
            for owner, name, hook in hooks:
                original = getattr(owner, name)
                if name in vars(owner):
                    stack.callback(setattr, owner, name, original)
                else:
                    stack.callback(delattr, owner, name)
                setattr(owner, name, functools.partial(hook, original))
            handler.callbacks.insert(0, self)  # it commits before the others start a step
            stack.callback(lambda: handler.callbacks.remove(self))
            stack.callback(setattr, trainer.args, "eval_on_start", self._eval_on_start)
            trainer.args.eval_on_start = self._eval_on_start and not self._saved
            yield

    def on_train_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        model = self._trainer.model
        mismatch = ""
        owners = {type(model).__name__: Owner(model)}
        for callback in self._own_callbacks():
            name = type(callback).__name__
            name += f"[{len(owners)}]" if name in owners else ""
            owners[name] = Owner(callback, has_own_state=isinstance(callback, ExportableState))
        if not is_library_class(kind := type(self._trainer)):
            owners[kind.__name__] = Owner(self._trainer, ignored=library_attributes(kind))
        self._attributes = AttributeState(model, owners)
        self._batches.begin_training()
        self._trained.update(() if self._saved else trainable_names(model))
        # Trainer only logs the weights that are missing from a checkpoint.
        if self._saved and self._digest_weights() != self._saved["weights"]:
            mismatch = "Trainer has not restored all trainable parameters of this model"
        if self._saved:
            self._load_callbacks(self._saved["callbacks"])
        self._call.begin(state.global_step, mismatch)

    def _begin_epoch(self, original: Any, *args: Any, **kwargs: Any) -> Any:
        saved, self._saved = self._saved, {}
        self._attributes.on_set_up()
        if saved:
            self._attributes.load(saved["attributes"], only_missing=True)
        control = original(*args, **kwargs)
        self._batches.begin_epoch()
        if saved:
            self._call.report_differences(self._restore(saved), self._trainer.model_wrapped)
        return control

    def _restore(self, saved: dict[str, Any]) -> list[str]:
        """Returns to the commit within its epoch. Returns the reasons why that is not exact."""
        trainer = self._trainer
        path = str(self._call.checkpoint)
        trainer.args.eval_on_start = self._eval_on_start
        if self._own_callbacks():
            trainer._load_from_checkpoint(path)
            trainer._load_optimizer_and_scheduler(path)
            self._load_callbacks(saved["callbacks"])
        vars(trainer).update(saved["losses"])
        _unlogged_loss(trainer).copy_(saved["unlogged loss"])
        report_interrupted_logs(
            callback
            for callback in trainer.callback_handler.callbacks
            if type(callback).__module__.startswith("transformers.integrations.")
        )
        return self._attributes.load(saved["attributes"]) + self._batches.load(saved["batches"])

    def on_step_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self._call.on_step_boundary(state.global_step, self._save)

    def on_save(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self._call.commit_soon()

    def _finalize(self, original: Any, trial: Any, samples: int, start_time: float) -> Any:
        return original(trial, samples, start_time - self._earlier_s)

    def _own_callbacks(self) -> list[Any]:
        """Returns the callbacks that are not part of Transformers, sorted by their class."""
        others = [item for item in self._trainer.callback_handler.callbacks if item is not self]
        own = [item for item in others if not type(item).__module__.startswith("transformers.")]
        return sorted(own, key=lambda item: type(item).__name__)

    def _digest_weights(self) -> str:
        is_first = self._trainer.args.process_index == 0
        return weights_digest(self._trainer.model, self._trained) if is_first else ""

    def _load_callbacks(self, states: list[dict[str, Any]]) -> None:
        """By default, Trainer does not restore callbacks, such as the count of early stopping."""
        for callback, exported in zip(self._stateful(), states, strict=True):
            for name, value in exported.get("attributes", {}).items():
                setattr(callback, name, copy.deepcopy(value))

    def _stateful(self) -> list[Any]:
        """Returns the callbacks with a state, in an order that a resumption does not change."""
        callbacks = self._trainer.callback_handler.callbacks
        stateful = [item for item in callbacks if isinstance(item, ExportableState)]
        return sorted(stateful, key=lambda item: type(item).__name__)

    def _save(self, directory: Path) -> None:
        """Writes what ``_save_checkpoint`` does, but neither rotates nor uploads checkpoints."""
        trainer = self._trainer
        path = str(directory)
        _save_model(trainer, directory)
        trainer._save_optimizer_and_scheduler(path)
        trainer._save_scaler(path)
        trainer._save_rng_state(path)
        if trainer.args.process_index == 0:
            # The saved state of TrainerControl could otherwise repeat an evaluation or stop early.
            state = copy.copy(trainer.state)
            state.stateful_callbacks = {**state.stateful_callbacks}
            state.stateful_callbacks["TrainerControl"] = transformers.TrainerControl().state()
            state.save_to_json(str(directory / _STATE_FILE))
        self._trained.update(trainable_names(trainer.model))
        saved = {
            "callbacks": [callback.state() for callback in self._stateful()],
            "attributes": self._attributes.dump([trainer.optimizer]),
            "batches": self._batches.dump(),
            "losses": {name: item for name, item in vars(trainer).items() if name in _LOSS_FIELDS},
            "unlogged loss": _unlogged_loss(trainer),
            "seconds": self._earlier_s + time.monotonic() - self._start_time,
            "trained": self._trained,
            "weights": self._digest_weights(),
        }
        torch.save(saved, directory / self._file)


def _unlogged_loss(trainer: Any) -> torch.Tensor:
    """Returns the tensor in which the running training sums its losses since the last log."""
    loss = getattr(trainer, "_tr_loss", None)
    if loss is None:  # before 5.3, it is a variable of the training loop
        frames = (frame for frame, _ in traceback.walk_stack(None))
        loop = next(frame for frame in frames if "tr_loss" in frame.f_code.co_varnames)
        loss = loop.f_locals["tr_loss"]
    return cast(torch.Tensor, loss)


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
        logging = transformers.utils.logging
        with contextlib.ExitStack() as stack:
            if logging.is_progress_bar_enabled():
                logging.disable_progress_bar()
                stack.callback(logging.enable_progress_bar)
            trainer.save_model(str(directory), _internal_call=True)
    elif trainer.args.process_index == 0:
        torch.save(trainer.model.state_dict(), directory / transformers.utils.WEIGHTS_NAME)
