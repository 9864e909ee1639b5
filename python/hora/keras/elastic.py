"""Fault-tolerant (elastic) training for Keras, compatible with Horovod's ``hvd.elastic``.

state = hvd.elastic.KerasState(model, epoch=0)
callbacks = [hvd.elastic.UpdateEpochStateCallback(state), hvd.elastic.CommitStateCallback(state)]

@hvd.elastic.run
def train(state):
model.fit(data, initial_epoch=state.epoch, epochs=10, callbacks=callbacks)
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

import keras
import numpy

from hora import _core, elastic
from hora.elastic.state import BaseObjectState, BaseState
from hora.errors import HoraError, HostsUpdatedInterrupt, PeerFailedError, UsageError
from hora.keras.distribution import distribution_of
from hora.keras.variables import (
    average_partial_sums,
    broadcast_variables,
    build_optimizer,
    keeping_partial_sums,
    split_variables,
    updating_layers,
    value_of,
    warn_of_different_tables,
)

__all__ = [
    "CommitStateCallback", "KerasState", "ObjectState", "State", "UpdateBatchStateCallback",
    "UpdateEpochStateCallback", "run",
]  # fmt: skip


def run(func: Callable[..., Any]) -> Callable[..., Any]:
    """Makes a training function fault tolerant. See ``hora.torch.elastic.run``."""
    return elastic.run(_detecting_peer_failure()(func))


@contextlib.contextmanager
def _detecting_peer_failure() -> Iterator[None]:
    """Raises hora's error for a lost rank, also if a graph reports only a consequence of it."""
    try:
        yield
    except (HoraError, HostsUpdatedInterrupt):
        raise
    except Exception as error:
        if (rank := _core.failed_rank()) >= 0:
            raise PeerFailedError(f"rank {rank} has failed: {error}", ranks=[rank]) from error
        raise


class State(BaseState):
    """Base class of elastic states. Subclasses implement ``save``, ``restore`` and ``sync``."""

    def on_reset(self) -> None:
        """Calls ``reset`` and the reset callbacks. ``run`` calls it after a new group forms."""
        with _detecting_peer_failure():
            super().on_reset()


class ObjectState(BaseObjectState, State):
    """A state of picklable values. Each keyword argument becomes an attribute."""


class VariableState(ObjectState):
    """A state of picklable values and of the variables that a subclass lists."""

    def __init__(self, **kwargs: Any) -> None:
        super().__init__(**kwargs)
        self._save_variables()

    def save(self) -> None:
        """Saves a copy of the variables and attributes."""
        self._save_variables()
        super().save()

    def restore(self) -> None:
        """Restores the variables and attributes to their saved values."""
        for variable, value in self._saved_values:
            variable.assign(value)
        super().restore()

    def _save_variables(self) -> None:
        variables = [*self._shared_variables(), *self._local_variables()]
        self._saved_values = [(variable, value_of(variable)) for variable in variables]

    def _broadcast_from(self, root: int) -> None:
        broadcast_variables(self._shared_variables(), root)
        super()._broadcast_from(root)

    def _references(self) -> dict[str, Any]:
        return {f"variable {index}": item for index, item in enumerate(self._shared_variables())}

    def _final_arrays(self) -> Any:
        groups = self._shared_variables(), self._local_variables()
        return [list(map(value_of, variables)) for variables in groups]

    def _load_final_arrays(self, arrays: Any, *, is_own: bool) -> None:
        shared, local = arrays
        if len(variables := self._shared_variables()) != len(shared):
            raise UsageError(
                f"it has {len(shared)} variables, and this process has {len(variables)}. Create "
                "the model's and the optimizer's variables outside the elastic function"
            )
        pairs = list(zip(variables, shared, strict=True))
        # A new process has not created the variables for accumulated gradients, which come last.
        pairs += zip(self._local_variables(), local if is_own else (), strict=False)
        for variable, value in pairs:
            variable.assign(value)

    def _shared_variables(self) -> list[Any]:
        raise NotImplementedError

    def _local_variables(self) -> list[Any]:
        """Returns the variables that are saved and restored, but not broadcast."""
        return []


class KerasState(VariableState):
    """The state of a model and its optimizer. Each keyword argument becomes an attribute.

    The optimizer defaults to that of the compiled model. Each rank keeps its random seeds and the
    local variables of a ``PartialDistributedOptimizer``.
    """

    def __init__(self, model: Any, optimizer: Any = None, **kwargs: Any) -> None:
        if not model.built:
            raise UsageError(
                f"{type(self).__name__}: the model has no weights yet. Call model.build first"
            )
        self.model = model
        self.optimizer = getattr(model, "optimizer", None) if optimizer is None else optimizer
        if self.optimizer is not None:
            build_optimizer(self.optimizer, model)
        super().__init__(**kwargs)

    def commit(self) -> None:
        """Saves the state. Between two updates, first averages the accumulated gradients."""
        self._sync_with_jax()
        average_partial_sums(self.model, self.optimizer)
        super().commit()

    def restore(self) -> None:
        """Restores the variables and attributes to their saved values."""
        self._sync_with_jax()
        for total in self._accumulated():  # The commit lacks variables created after it.
            total.assign(numpy.zeros_like(value_of(total)))
        with updating_layers(self.model):
            super().restore()

    def _broadcast_from(self, root: int) -> None:
        self._sync_with_jax()
        with updating_layers(self.model), keeping_partial_sums(self.optimizer):
            super()._broadcast_from(root)
        warn_of_different_tables(self.model)

    def _references(self) -> dict[str, Any]:
        layers = self.model._flatten_layers()  # starts with the model itself
        objects = {f"layer {index}": layer for index, layer in enumerate(layers)}
        objects |= {f"weight {index}": item for index, item in enumerate(self.model.weights)}
        if self.optimizer is not None:
            objects["optimizer"] = self.optimizer
        return objects | super()._references()

    def _load_final_arrays(self, arrays: Any, *, is_own: bool) -> None:
        with updating_layers(self.model):
            super()._load_final_arrays(arrays, is_own=is_own)

    def _shared_variables(self) -> list[Any]:
        self._sync_with_jax()
        accumulator = self._accumulator()
        shared, _ = split_variables(self.model, self.optimizer)
        return shared if accumulator is None else [*shared, accumulator.counter]

    def _local_variables(self) -> list[Any]:
        return [*split_variables(self.model, self.optimizer)[1], *self._accumulated()]

    def _accumulator(self) -> Any:
        distribution = distribution_of(self.optimizer)
        return distribution and distribution.accumulator

    def _accumulated(self) -> list[Any]:
        accumulator = self._accumulator()
        return [] if accumulator is None else list(accumulator.sums.values())

    def _sync_with_jax(self) -> None:
        """Updates the variables, which ``fit`` on JAX does only when a callback reads the model."""
        callback = keras.callbacks.Callback()
        callback.set_model(self.model)
        _ = callback.model


class _StateCallback(keras.callbacks.Callback):
    def __init__(self, state: Any) -> None:
        super().__init__()
        self.state = state


class CommitStateCallback(_StateCallback):
    """Commits after every ``batches_per_commit`` batches and after each epoch. List it last."""

    def __init__(self, state: Any, batches_per_commit: int = 1) -> None:
        super().__init__(state)
        if batches_per_commit < 1:
            raise UsageError(f"batches_per_commit={batches_per_commit!r} is not a positive integer")
        self._batches_per_commit = batches_per_commit
        self._batches = 0

    def on_train_begin(self, logs: Any = None) -> None:
        """Restarts the count of batches, so that all ranks commit together."""
        self._batches = 0

    def on_train_batch_end(self, batch: int, logs: Any = None) -> None:
        """Commits if enough batches have run."""
        self._batches += 1
        if self._batches % self._batches_per_commit == 0:
            self.state.commit()

    def on_epoch_end(self, epoch: int, logs: Any = None) -> None:
        """Commits."""
        self.state.commit()


class UpdateBatchStateCallback(_StateCallback):
    """Keeps the index of the last batch of the current epoch in ``state.batch``."""

    def on_train_batch_end(self, batch: int, logs: Any = None) -> None:
        """Records the batch."""
        self.state.batch = batch

    def on_epoch_end(self, epoch: int, logs: Any = None) -> None:
        """Resets the batch to 0."""
        self.state.batch = 0


class UpdateEpochStateCallback(_StateCallback):
    """Keeps the number of completed epochs in ``state.epoch``, over all calls of ``fit``."""

    def on_epoch_end(self, epoch: int, logs: Any = None) -> None:
        """Counts the epoch."""
        self.state.epoch += 1
