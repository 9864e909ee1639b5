"""The interface for algorithms that keep the ranks' models synchronized."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any, NoReturn, Protocol

import torch

from hora._internal.script_warnings import warn
from hora.errors import UsageError
from hora.torch.optimizer.optimizer_settings import OptimizerSettings

__all__ = [
    "AllReduce",
    "Strategy",
    "StrategyReducer",
    "refuse_gradient_options",
    "reject_synchronize",
]


class StrategyReducer(Protocol):
    """The members of ``Strategy.reducer`` that a user-defined strategy may use."""

    @property
    def parameters(self) -> list[torch.Tensor]:
        """The optimizer's parameters, including frozen ones, in the order of their addition."""

    @property
    def names(self) -> list[str]:
        """The parameters' names, in the same order."""

    @property
    def names_by_parameter(self) -> dict[torch.Tensor, str]:
        """The name of each parameter."""

    @property
    def prefix(self) -> str:
        """A prefix for operation names that is unique to the optimizer, and equal on all ranks."""

    @property
    def weight(self) -> float | None:
        """This rank's weight in averages; None while all ranks count equally."""

    def set_weight(self, weight: float) -> None:
        """Sets ``weight``. An invalid value raises on all ranks during the next average."""

    def named_parameters(self) -> list[tuple[str, torch.Tensor]]:
        """Returns the parameters that require grad, each with a unique operation name."""

    def combine(
        self, tensors: Iterable[tuple[str, torch.Tensor]], weight: float | None = None
    ) -> None:
        """Reduces named tensors in place, with the optimizer's op, compression and process set.

        Blocks. ``weight`` overrides ``self.weight``.
        """


class _HasLocalState:
    """Forwards to ``has_local_state``, unless a subclass or an instance sets its own value."""

    def __get__(self, strategy: Strategy | None, owner: type[Strategy]) -> bool:
        return (owner if strategy is None else strategy).has_local_state


class Strategy:
    """Base class of synchronization algorithms. By itself, it lets each rank train independently.

    A subclass overrides the hooks that it needs, and an instance is passed as
    ``DistributedOptimizer(algorithm=...)``. This is a complete local SGD:

        class Averaging(hvd.Strategy):
            def __init__(self, every):
                self.every, self.steps = every, 0

            def after_step(self):
                self.steps += 1
                if self.steps % self.every == 0:
                    self.flush()

            def flush(self):
                self.reducer.combine(self.reducer.named_parameters())

            def state_dict(self):
                return {"steps": self.steps}

            def load_state_dict(self, state):
                self.steps = state["steps"]

    With each of hora's algorithms, the changes that a script makes to parameters between steps are
    kept, and a rank that loads its own ``state_dict`` continues exactly like an uninterrupted run.
    A gradient that is not finite is applied, unless ``GradScaler`` or ``PowerSGD`` skips the step.
    With ``ParameterServer``, only the rank that has such a gradient skips the step.

    In each step, the optimizer calls ``grad_ready`` during the backward pass. Its ``step()`` then
    calls ``before_step``, ``run_step`` and ``after_step``. These hooks run only on the ranks of the
    process set, and must name their collectives or start them in the same order. The optimizer
    attaches a shallow copy of the strategy. A pickle holds the original and its state.

    Attributes:
        reduces_gradients: If True, the optimizer reduces ``.grad`` over the ranks before the step
            and in ``synchronize()``.
        takes_gradients: If True, ``before_step`` or ``after_step`` reads the local gradients, so a
            closure is called before them. Ignored with ``reduces_gradients``.
        frees_gradients: If not empty, the strategy frees gradients before ``step()``. Features that
            need all gradients then raise an error that quotes this string as the cause.
        updates_parameters: If True, ``before_step`` updates the parameters from the reduced
            gradients, so a closure is called before it. Requires ``reduces_gradients``.
        calls_closure: If True, ``run_step`` updates the parameters instead, and calls the closure.
        has_local_state: If True, parameters or optimizer state differ between ranks after a step,
            so each surviving rank of an elastic job keeps its own values.
        trains_apart: The former name of ``has_local_state``. A subclass may set either.
        own: The rank-local keys of ``state_dict``. A joining rank starts without them.
        other_parameters: With ``updates_parameters``, the named parameters that the optimizer
            does not hold, such as frozen ones.
        optimizer: The wrapped optimizer.
        reducer: A ``StrategyReducer``, which reduces tensors and knows the parameters' names.
    """

    reduces_gradients = False
    takes_gradients = False
    frees_gradients = ""
    updates_parameters = False
    calls_closure = False
    has_local_state = True
    trains_apart = _HasLocalState()  # hora reads this name, so that it sees either setting
    own: frozenset[str] = frozenset()
    other_parameters: Sequence[tuple[str, torch.Tensor]] = ()
    optimizer: torch.optim.Optimizer
    reducer: StrategyReducer

    def attach(
        self,
        optimizer: torch.optim.Optimizer,
        reducer: StrategyReducer,
        settings: OptimizerSettings,
    ) -> None:
        """Binds the strategy to an optimizer. Raises ``UsageError`` for unsupported settings."""
        self.optimizer = optimizer
        self.reducer = reducer
        self._on_attach(settings)

    def _on_attach(self, settings: OptimizerSettings) -> None:
        """Completes ``attach`` in hora's own strategies."""

    def parameters_added(self, indices: range) -> None:
        """Handles new parameters, at these indices of ``reducer.parameters``."""

    def parameters_exchanged(self, indices: Sequence[int]) -> None:
        """Handles the replacement of the parameters at these indices, whose names are kept."""

    def grad_ready(self, name: str, parameter: torch.Tensor) -> None:
        """Handles a local gradient that the last backward pass of a step has just computed.

        Called on autograd's threads, one at a time, and only if a subclass overrides it. It is not
        called for parameters that this rank did not use.
        """

    def custom_reduce(self, parameters: list[tuple[str, torch.Tensor]]) -> None:
        """Reduces the dense gradients of these parameters in place, instead of an allreduce.

        Called only with ``reduces_gradients`` and if a subclass overrides it. The gradients still
        include the loss scale of a ``GradScaler``.
        """

    def defer_reduction(self, is_allowed: bool) -> bool:
        """Returns whether the strategy reduces the gradients itself, so that none is sent.

        With ``updates_parameters``, it is called on all ranks before each reduction. ``is_allowed``
        is False if this rank needs the reduced gradients when this method returns.
        """
        return False

    def is_interrupted(self) -> bool:
        """Returns whether the caller runs alongside the training loop, as another thread does.

        Reading the parameters in ``param_groups`` then does not reduce their gradients.
        """
        return False

    def on_synchronize(self) -> None:
        """Handles ``optimizer.synchronize()`` without ``reduces_gradients``. Warns by default."""
        warn(
            f"synchronize(): {type(self).__name__} does not reduce gradients, so .grad still holds "
            "this rank's own gradient. Remove the call",
            RuntimeWarning,
        )

    def before_step(self) -> bool:
        """Returns whether to run the wrapped step. Without a closure, the gradients are ready."""
        return True

    def run_step(self, step: Callable[[Any], Any], closure: Callable[[], Any] | None) -> Any:
        """Returns ``step(closure)``, the wrapped optimizer's step. An override can replace it."""
        return step(closure)

    def after_step(self) -> None:
        """Runs after the wrapped optimizer's step, even if ``before_step`` returned False."""

    def undo_step(self) -> None:
        """Cleans up when the wrapped step or ``after_step`` raises. The exception propagates."""

    def discard_step(self) -> None:
        """Forgets the backward passes of a step that an elastic job rolls back."""

    def set_weight(self, weight: float) -> None:
        """Sets this rank's weight in subsequent averages; 0 means that it has no data."""
        self.reducer.set_weight(weight)

    def flush(self) -> None:
        """Makes the parameters identical on all ranks, if they can differ after a step."""

    def after_join(self) -> None:
        """Realigns ranks that have taken different numbers of steps.

        Called in the first step or ``flush()`` after ``hvd.join()``. Other ranks may already have
        joined again, so allreduce is the only collective that it can use.
        """

    def has_equal_replicas(self) -> bool:
        """Returns whether the last step must leave ``replica_tensors()`` equal on all ranks.

        The optimizer compares them after the first, second, fourth, ... of these steps.
        """
        return not self.trains_apart

    def replica_tensors(self) -> list[tuple[str, torch.Tensor]]:
        """Returns the tensors to compare, by name. The default is the trainable parameters."""
        names = self.reducer.names_by_parameter
        return [(name, parameter) for parameter, name in names.items() if parameter.requires_grad]

    def state_dict(self) -> dict[str, Any]:
        """Returns the strategy's state, as plain data and tensors, to save with the optimizer."""
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Replaces the strategy's state with a result of ``state_dict``."""

    def aliasing_state(self) -> AbstractContextManager[None]:
        """Returns a context in which ``state_dict`` need not protect shared state by copying it."""
        return nullcontext()

    def begin_anew(self, description: Strategy, settings: OptimizerSettings) -> None:
        """Resets the strategy to ``description``, the original instance, and attaches it again."""
        vars(self).update(vars(copy.copy(description)))
        self.attach(self.optimizer, self.reducer, settings)


class AllReduce(Strategy):
    """The default strategy: all ranks step with the same reduced gradients."""

    reduces_gradients = True
    has_local_state = False


def refuse_gradient_options(settings: OptimizerSettings, why: str) -> None:
    """Raises ``UsageError``, prefixed with ``why``, for options that apply only to gradients."""
    if settings.groups or settings.sparse_as_dense or settings.views:
        raise UsageError(
            f"{why}; groups, sparse_as_dense and gradient_as_bucket_view are not supported"
        )


def reject_synchronize(algorithm: str) -> NoReturn:
    """Raises ``UsageError`` for ``synchronize()`` with an algorithm that has no mean gradient."""
    raise UsageError(
        f"synchronize(): with {algorithm}, no rank holds the averaged gradients. Remove the call "
        "to clip each rank's own gradients, or use an algorithm such as AllReduce()"
    )
