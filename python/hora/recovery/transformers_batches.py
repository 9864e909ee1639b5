"""The position of Transformers' ``Trainer`` in its data.

``Trainer`` skips the finished batches of an epoch before it restores the random number generators,
so a sampler that draws from them gives another order. A resumed epoch therefore reads from a pass
that starts with the generators of the first attempt. Accelerate loads one batch ahead, so that pass
also loads the batches of two finished steps, each with the generators that its step had.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sized
from typing import Any

from accelerate import skip_first_batches

from hora._internal.framework_support import is_at_least
from hora.recovery.loader_state import get_state, set_state, stream_reasons, worker_reason


class Batches:
    """Records the passes of a trainer, and continues one of them. Not thread-safe."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._pass: dict[str, Any] = {}
        self._iterator: Iterator[Any] | None = None  # replaces that of the trainer in this epoch
        self._at_fetch: dict[str, Any] | None = None

    @property
    def _loader(self) -> Any:
        return self._trainer.callback_handler.train_dataloader

    def _trainer_position(self) -> tuple[int, int]:
        """Returns the epoch and the step in it at which ``Trainer`` would resume now."""
        args = self._trainer.args
        state = self._trainer.state
        try:
            steps = math.ceil(len(self._loader) / args.gradient_accumulation_steps)
        except TypeError:
            steps = state.max_steps
        epoch, step = divmod(state.global_step, max(steps, 1))
        return epoch, 0 if args.ignore_data_skip else step

    def begin_training(self) -> None:
        """Forgets the passes. ``auto_find_batch_size`` begins a training several times."""
        self._pass = {}

    def begin_epoch(self) -> None:
        """Records the state with which the trainer is about to start a pass."""
        epoch, step = (self._pass["epoch"] + 1, 0) if self._pass else self._trainer_position()
        loaders = [self._loader]
        self._iterator = None
        self._pass = {
            "epoch": epoch,
            "first step": self._trainer.state.global_step - step,
            "at start": get_state(loaders),
            "at first fetch": None,
            "at fetches": {},  # the last two, by their step in the epoch
        }

    def dump(self) -> dict[str, Any]:
        """Returns the position. The trainer must have fetched the batches of its next step."""
        return self._pass

    def load(self, saved: dict[str, Any]) -> list[str]:
        """Continues the pass of a ``dump``. Returns why that may not be exact. Collective."""
        trainer = self._trainer
        step = trainer.state.global_step - saved["first step"]
        reasons = []
        if (saved["epoch"], step) != self._trainer_position():
            cause = "an epoch has ended early. Let each epoch read all its batches"
            if trainer.args.ignore_data_skip:
                cause = "ignore_data_skip is set. Remove that argument"
            elif not isinstance(trainer.train_dataset, Sized):
                cause = f"{type(trainer.train_dataset).__name__} has no length. Give it __len__"
            reasons.append(f"Trainer resumes at another position in its epochs, because {cause}")
        if self._loader.num_workers and (step or self._loader.persistent_workers):
            reasons.append(worker_reason(self._loader))
        if not trainer.args.ignore_data_skip:
            self._pass = saved
            reasons += self._resume(step)
        return reasons

    def fetch(self, original: Any, iterator: Any, *args: Any, **kwargs: Any) -> Any:
        """Wraps ``get_batch_samples``, which reads the batches of one step."""
        step = self._trainer.state.global_step - self._pass["first step"]
        if self._at_fetch is not None:  # the trainer has loaded its own generators since ``load``
            set_state([self._loader], self._at_fetch)
            self._at_fetch = None
        states = get_state([self._loader])
        earlier = self._pass["at fetches"].get(step - 1)
        self._pass["at first fetch"] = self._pass["at first fetch"] or states
        self._pass["at fetches"] = {step - 1: earlier, step: states}
        return original(iterator if self._iterator is None else self._iterator, *args, **kwargs)

    def _resume(self, step: int) -> list[str]:
        """Reads a new pass up to the first batch of a step."""
        loader = self._loader
        saved = self._pass
        first = max(step - 2, 0)
        batches = self._trainer.args.gradient_accumulation_steps
        set_state([loader], saved["at start"])
        owners = [loader]
        if is_at_least("transformers", "5.17.0"):  # older ones never set the epoch of this sampler
            owners.append(getattr(loader.batch_sampler, "batch_sampler", None))
        for owner in owners:
            if set_epoch := getattr(owner, "set_epoch", None):
                set_epoch(saved["epoch"])
        self._iterator = iter(skip_first_batches(loader, first * batches) if first else loader)
        self._at_fetch = saved["at fetches"][step]
        for index in range(first, step):
            states = saved["at first fetch"] if index == first else saved["at fetches"][index]
            set_state([loader], states or saved["at first fetch"])
            for _ in range(batches):
                next(self._iterator, None)
        previous = saved["at fetches"][step - 1]
        return stream_reasons([loader], previous) if first and previous else []
