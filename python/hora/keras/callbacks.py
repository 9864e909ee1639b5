"""Keras callbacks for distributed training, with the same names as in Horovod."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import keras
import numpy

import hora
from hora.errors import UsageError

__all__ = [
    "BroadcastGlobalVariablesCallback",
    "LearningRateScheduleCallback",
    "LearningRateWarmupCallback",
    "MetricAverageCallback",
]


class BroadcastGlobalVariablesCallback(keras.callbacks.Callback):
    """Broadcasts the weights and the optimizer state from ``root_rank`` before the first step.

    If the model is not built yet, such as a TensorFlow model without an ``Input``, the broadcast
    happens after the first step.
    """

    async_safe = keras.backend.backend() != "tensorflow"  # Other backends build the model first.

    def __init__(self, root_rank: int = 0) -> None:
        super().__init__()
        self._root_rank = root_rank
        self._needs_broadcast = False

    def set_model(self, model: Any) -> None:
        """Disables XLA on TensorFlow, because it cannot compile the collectives."""
        super().set_model(model)
        if keras.backend.backend() == "tensorflow":
            model.jit_compile = False

    def on_train_begin(self, logs: Any = None) -> None:
        """Broadcasts if all models are built. Builds the optimizer so that all ranks match."""
        self._needs_broadcast = True
        is_built = numpy.array(self.model.built, "int32")
        if hora.allreduce(is_built, op=hora.Min, name="is_built"):
            if not self.model.optimizer.built:
                self.model.optimizer.build(self.model.trainable_variables)
            self._broadcast()

    def on_train_batch_end(self, batch: int, logs: Any = None) -> None:
        """Broadcasts if that has not happened yet."""
        if self._needs_broadcast:
            self._broadcast()

    def _broadcast(self) -> None:
        variables = [*self.model.variables, *self.model.optimizer.variables]
        for index, variable in enumerate(variables):
            value = keras.ops.convert_to_numpy(variable)
            variable.assign(hora.broadcast(value, self._root_rank, name=f"variable.{index}"))
        self._needs_broadcast = False


class MetricAverageCallback(keras.callbacks.Callback):
    """Averages each epoch's metrics over the ranks. List it before callbacks that read them."""

    def on_epoch_end(self, epoch: int, logs: dict[str, Any] | None = None) -> None:
        """Writes the averages into ``logs``."""
        if not logs:
            return
        names = sorted(logs)
        values = numpy.array([float(logs[name]) for name in names])
        averages = hora.allreduce(values, name=f"metrics.{','.join(names)}")
        logs.update(zip(names, averages.tolist(), strict=True))


class LearningRateScheduleCallback(keras.callbacks.Callback):
    """Sets the learning rate to ``initial_lr * multiplier`` in epochs [start_epoch, end_epoch).

    ``multiplier`` is a number or a function of the epoch. Unless ``staircase`` is true, the rate is
    updated on every batch with a fractional epoch.
    """

    def __init__(  # noqa: PLR0917 - Horovod's signature
        self,
        initial_lr: float,
        multiplier: float | Callable[[float], float],
        start_epoch: int = 0,
        end_epoch: int | None = None,
        staircase: bool = True,
        steps_per_epoch: int | None = None,
    ) -> None:
        super().__init__()
        self._initial_lr = initial_lr
        self._multiplier = multiplier if callable(multiplier) else lambda _: multiplier
        self._epochs = start_epoch, end_epoch
        self._staircase = staircase
        self._steps = steps_per_epoch
        self._epoch = 0

    def on_epoch_begin(self, epoch: int, logs: Any = None) -> None:
        """Sets the learning rate for the epoch."""
        self._epoch = epoch
        self._adjust(epoch)

    def on_train_batch_begin(self, batch: int, logs: Any = None) -> None:
        """Sets the learning rate for the batch, unless ``staircase`` is true."""
        if self._staircase:
            return
        steps = self._steps or self.params.get("steps")
        if not steps:
            raise UsageError(
                f"{type(self).__name__} needs steps_per_epoch for data without a length"
            )
        self._adjust(self._epoch + batch / steps)

    def _adjust(self, epoch: float) -> None:
        start, end = self._epochs
        if epoch >= start and (end is None or epoch < end):
            self.model.optimizer.learning_rate = self._initial_lr * self._multiplier(epoch)


class LearningRateWarmupCallback(LearningRateScheduleCallback):
    """Increases the learning rate linearly from ``initial_lr / size()`` to ``initial_lr``."""

    def __init__(
        self,
        initial_lr: float,
        warmup_epochs: int = 5,
        steps_per_epoch: int | None = None,
        verbose: int = 0,
    ) -> None:
        size = hora.size()

        def warmup_factor(epoch: float) -> float:
            return 1 / size + (1 - 1 / size) * min(1.0, epoch / warmup_epochs)

        super().__init__(
            initial_lr, warmup_factor, end_epoch=warmup_epochs, staircase=False,
            steps_per_epoch=steps_per_epoch,
        )  # fmt: skip
        self._warmup_epochs = warmup_epochs
        self._verbose = verbose

    def on_epoch_end(self, epoch: int, logs: Any = None) -> None:
        """Sets the full learning rate after the last warmup epoch."""
        if epoch == self._warmup_epochs - 1:
            self.model.optimizer.learning_rate = rate = self._initial_lr
            if self._verbose:
                print(f"\nEpoch {epoch + 1}: the learning rate has warmed up to {rate:g}.")
