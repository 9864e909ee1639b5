"""Keras callbacks for distributed training, with the same names as in Horovod."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import keras
import numpy

import hora
from hora._internal.script_warnings import warn
from hora.errors import DivergenceWarning, MismatchError, UsageError
from hora.frameworks.gradients import path_of, variable_id
from hora.frameworks.objects import allgather_object
from hora.frameworks.replica_check import find_difference
from hora.keras.distribution import distribution_of, innermost
from hora.keras.variables import (
    broadcast_variables,
    build_optimizer,
    keeping_partial_sums,
    split_variables,
    updating_layers,
    value_of,
    warn_of_different_tables,
)

__all__ = [
    "BestModelCheckpoint",
    "BroadcastGlobalVariablesCallback",
    "LearningRateScheduleCallback",
    "LearningRateWarmupCallback",
    "MetricAverageCallback",
]


class BroadcastGlobalVariablesCallback(keras.callbacks.Callback):
    """Broadcasts the weights and the optimizer state from ``root_rank`` before the first step.

    If the model is not built yet, such as a TensorFlow model without an ``Input``, the broadcast
    happens after the first step. Each rank keeps its random seeds, its ``local_variables``, and the
    local variables of the optimizer. ``device`` has no effect. On TensorFlow, the callback
    also disables XLA, which cannot compile the collectives.

    If the optimizer is not distributed, the callback compares the weights after one more step, and
    issues a ``DivergenceWarning`` if they differ.
    """

    async_safe = keras.backend.backend() != "tensorflow"  # Other backends build the model first.

    def __init__(self, root_rank: int = 0, device: str = "", local_variables: Any = None) -> None:
        super().__init__()
        self._root_rank = root_rank
        self._needs_broadcast = False
        self._needs_comparison = False
        self._steps_since_broadcast = 0
        self._local_variables: list[Any] = []
        is_single = hasattr(local_variables, "assign")
        for variable in [local_variables] if is_single else local_variables or ():
            self.register_local_var(variable)

    def register_local_var(self, var: Any) -> None:
        """Excludes a variable and its optimizer state from the broadcast."""
        if not hasattr(var, "assign"):
            raise UsageError(f"local_variables: expected a variable, got {type(var).__name__}")
        self._local_variables.append(var)

    def set_model(self, model: Any) -> None:
        """Disables XLA on TensorFlow, because it cannot compile the collectives."""
        super().set_model(model)
        if keras.backend.backend() == "tensorflow" and model.jit_compile:
            model.jit_compile = False

    def on_train_begin(self, logs: Any = None) -> None:
        """Broadcasts if all models are built. Builds the optimizer so that all ranks match."""
        self._needs_broadcast = True
        distribution = distribution_of(self.model.optimizer)
        options = distribution and distribution.options.to_config()
        ranks = allgather_object([bool(self.model.built), options], "is_built", allow_pickle=False)
        _verify_same_options([options for _, options in ranks])
        self._needs_comparison = all(options is None for _, options in ranks)
        self._steps_since_broadcast = 0
        if all(is_built for is_built, _ in ranks):
            build_optimizer(self.model.optimizer, self.model)
            self._broadcast()
        elif distribution:
            distribution.replica_check.is_paused = True

    def on_train_batch_begin(self, batch: int, logs: Any = None) -> None:
        """Compares the weights if that is due."""
        self._compare_after_first_step()
        self._steps_since_broadcast += not self._needs_broadcast

    def on_train_batch_end(self, batch: int, logs: Any = None) -> None:
        """Broadcasts if that has not happened yet."""
        if self._needs_broadcast:
            self._broadcast()

    def on_epoch_end(self, epoch: int, logs: Any = None) -> None:
        """Compares the weights if that is due."""
        self._compare_after_first_step()

    def _broadcast(self) -> None:
        model = self.model
        shared, _ = split_variables(model, model.optimizer, self._local_variables)
        with updating_layers(model), keeping_partial_sums(model.optimizer):
            broadcast_variables(shared, self._root_rank)
        warn_of_different_tables(model)
        self._needs_broadcast = False
        if distribution := distribution_of(model.optimizer):
            distribution.replica_check.is_paused = False

    def _compare_after_first_step(self) -> None:
        """Compares only once, because ranks that do not communicate may run different steps."""
        if not self._needs_comparison or not self._steps_since_broadcast:
            return
        self._needs_comparison = False
        model = self.model
        shared, _ = split_variables(model, model.optimizer, self._local_variables)
        # The optimizer's variables are included, because a warmup may start with a rate of 0.
        statistics = set(map(variable_id, model.non_trainable_weights))
        compared = [each for each in shared if variable_id(each) not in statistics]
        names = list(map(path_of, compared))
        values = list(map(value_of, compared))
        if difference := find_difference(names, values, hora.global_process_set):
            warn(
                f"BroadcastGlobalVariablesCallback: the ranks train different models: {difference}."
                " Compile the model with hvd.DistributedOptimizer(optimizer)",
                DivergenceWarning,
            )


class MetricAverageCallback(keras.callbacks.Callback):
    """Averages each epoch's metrics over the ranks. List it before callbacks that read them.

    A metric is a number or an array, or a dict of these. Other values stay unchanged, as do metrics
    that some ranks lack or have with another shape. ``device`` has no effect.
    """

    def __init__(self, device: str = "") -> None:
        super().__init__()

    def on_epoch_end(self, epoch: int, logs: dict[str, Any] | None = None) -> None:
        """Writes the averages into ``logs``."""
        if logs is None:
            return
        found = {path: (owner, key, value) for path, owner, key, value in _numeric_entries(logs)}
        shapes = {path: list(value.shape) for path, (_, _, value) in found.items()}
        ranks = allgather_object(shapes, "metrics.shapes", allow_pickle=False)
        paths = [path for path in sorted(shapes) if all(r.get(path) == shapes[path] for r in ranks)]
        if not paths:
            return
        values = numpy.concatenate([found[path][2].ravel() for path in paths])
        averages = hora.allreduce(values, name="metrics")
        for owner, key, value in (found[path] for path in paths):
            average, averages = averages[: value.size].reshape(value.shape), averages[value.size :]
            owner[key] = average if average.ndim else float(average)


class LearningRateScheduleCallback(keras.callbacks.Callback):
    """Sets the learning rate to ``initial_lr * multiplier`` in epochs [start_epoch, end_epoch).

    ``multiplier`` is a number or a function of the epoch. Unless ``staircase`` is true, the rate is
    updated on every batch with a fractional epoch. ``momentum_correction`` scales the optimizer's
    momentum along with the rate. The rate is logged as "lr".
    """

    def __init__(  # noqa: PLR0917 - Horovod's signature
        self,
        initial_lr: float,
        multiplier: float | Callable[[float], float],
        start_epoch: int = 0,
        end_epoch: int | None = None,
        staircase: bool = True,
        steps_per_epoch: int | None = None,
        *,
        momentum_correction: bool = False,
    ) -> None:
        super().__init__()
        if initial_lr is None:
            raise UsageError(f"{type(self).__name__}: initial_lr is None. Pass the learning rate")
        self._initial_lr = initial_lr
        self._multiplier = multiplier if callable(multiplier) else lambda _: multiplier
        self._epochs = start_epoch, end_epoch
        self._staircase = staircase
        self._steps = steps_per_epoch
        self._corrects_momentum = momentum_correction
        self._epoch = 0

    def on_epoch_begin(self, epoch: int, logs: Any = None) -> None:
        """Sets the learning rate for the epoch."""
        self._epoch = epoch
        self._adjust(epoch)

    def on_train_batch_begin(self, batch: int, logs: Any = None) -> None:
        """Sets the learning rate for the batch, unless ``staircase`` is true."""
        if not self._staircase:
            self._adjust(self._epoch + batch / self._steps_per_epoch())

    def on_epoch_end(self, epoch: int, logs: Any = None) -> None:
        """Adds the learning rate to ``logs``."""
        if logs is not None:
            logs["lr"] = self._rate()

    def _steps_per_epoch(self) -> int:
        steps: int | None = self._steps or self.params.get("steps")
        if not steps:
            raise UsageError(
                f"{type(self).__name__} needs steps_per_epoch for data without a length"
            )
        return steps

    def _rate(self) -> float:
        return float(_to_numpy(self.model.optimizer.learning_rate))

    def _adjust(self, epoch: float) -> None:
        start, end = self._epochs
        if epoch >= start and (end is None or epoch < end):
            self._set_rate(self._initial_lr * self._multiplier(epoch))

    def _set_rate(self, rate: float) -> None:
        previous = self._rate() if self._corrects_momentum else 0
        self.model.optimizer.learning_rate = rate
        if previous and (factor := self._rate() / previous) != 1:
            for buffer in _momentum_buffers(innermost(self.model.optimizer)):
                buffer.assign(value_of(buffer) * factor)


class LearningRateWarmupCallback(LearningRateScheduleCallback):
    """Increases the learning rate linearly from ``initial_lr / size()`` to ``initial_lr``."""

    def __init__(
        self,
        initial_lr: float,
        warmup_epochs: int = 5,
        steps_per_epoch: int | None = None,
        verbose: int = 0,
        *,
        momentum_correction: bool = False,
    ) -> None:
        super().__init__(
            initial_lr,
            self._warmup_factor,
            end_epoch=warmup_epochs,
            staircase=False,
            steps_per_epoch=steps_per_epoch,
            momentum_correction=momentum_correction,
        )
        self._warmup_epochs = warmup_epochs
        self._verbose = verbose

    def on_epoch_end(self, epoch: int, logs: Any = None) -> None:
        """Sets the full learning rate after the last warmup epoch, and logs the rate."""
        if epoch == self._warmup_epochs - 1:
            self._set_rate(rate := self._initial_lr)
            if self._verbose and hora.rank() == 0:
                print(f"\nEpoch {epoch + 1}: the learning rate has warmed up to {rate:g}.")
        super().on_epoch_end(epoch, logs)

    def _warmup_factor(self, epoch: float) -> float:
        size = hora.size()
        return 1 / size + (1 - 1 / size) * min(1.0, epoch / self._warmup_epochs)


class SavesBestModel:
    """Gives the ``ModelCheckpoint`` of either Keras version the arguments of Horovod's subclass."""

    def __init__(
        self,
        monitor: str = "val_loss",
        verbose: int = 0,
        save_weights_only: bool = False,
        mode: str = "auto",
        save_freq: int | str = "epoch",
        *,
        filepath: Any = None,
    ) -> None:
        if isinstance(save_weights_only, str):  # the position of mode in horovod.keras
            raise UsageError(
                f"BestModelCheckpoint: save_weights_only={save_weights_only!r} is not a bool. "
                "Pass mode by keyword"
            )
        placeholder = "best.weights.h5" if save_weights_only else "best.keras"  # Keras checks it.
        super().__init__(  # type: ignore[call-arg]
            filepath or placeholder,
            monitor=monitor,
            verbose=verbose,
            save_best_only=True,
            save_weights_only=save_weights_only,
            mode=mode,
            save_freq=save_freq,
        )
        if filepath is None:
            self.filepath = None

    def on_train_begin(self, logs: Any = None) -> None:
        """Raises ``UsageError`` if the file has not been set."""
        if self.filepath is None:
            raise UsageError(
                "BestModelCheckpoint: no file is set. Pass filepath=, or assign callback.filepath"
            )
        super().on_train_begin(logs)


class BestModelCheckpoint(SavesBestModel, keras.callbacks.ModelCheckpoint):
    """A ``ModelCheckpoint`` that keeps only the best model, in ``filepath``. Use it on one rank."""


def _verify_same_options(options: list[dict[str, Any] | None]) -> None:
    """Raises ``MismatchError`` if ranks that reduce gradients together have different options."""
    first: dict[str, int] = {}
    for rank, own in enumerate(options):
        if own is None or rank not in own.get("process_set", [rank]):
            continue
        other = first.setdefault(str(own.get("process_set")), rank)
        if options[other] != own:
            raise MismatchError(
                f"DistributedOptimizer: rank {other} has the options {options[other]}, but rank "
                f"{rank} has {own}. Pass the same options on all ranks, also to hvd.load_model",
                ranks=(other, rank),
            )


def _to_numpy(value: Any) -> Any:
    if hasattr(value, "detach"):  # a PyTorch tensor
        return keras.ops.convert_to_numpy(value)
    return numpy.asarray(value.numpy() if hasattr(value, "numpy") else value)


def _numeric_entries(logs: dict[Any, Any], prefix: str = "") -> Iterator[tuple[str, Any, Any, Any]]:
    """Yields the path, the dict, the key and the float64 array of each numeric value."""
    for key, value in logs.items():
        if isinstance(value, dict):
            yield from _numeric_entries(value, f"{prefix}{key!r}/")
            continue
        try:
            array = _to_numpy(value)
        except ValueError:  # a ragged list
            continue
        if numpy.can_cast(array.dtype, numpy.float64):
            yield f"{prefix}{key!r}", logs, key, array.astype(numpy.float64)


def _momentum_buffers(optimizer: Any) -> list[Any]:
    """Returns the velocities of SGD or RMSprop, which include the learning rate as a factor."""
    if not hasattr(optimizer, "momentum"):
        return []
    if hasattr(optimizer, "get_slot_names"):  # a legacy optimizer of Keras 2
        return [slots["momentum"] for slots in optimizer._slots.values() if "momentum" in slots]
    buffers = getattr(optimizer, "momentums", None) or getattr(optimizer, "_momentums", [])
    return [buffer for buffer in buffers if buffer is not None]
