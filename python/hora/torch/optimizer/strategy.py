"""How ranks learn from each other, as the optimizer sees it: the place for another algorithm."""

from __future__ import annotations

import copy
from collections.abc import Sequence
from typing import Any

import torch

from hora.errors import UsageError
from hora.torch.optimizer.optimizer_settings import OptimizerSettings
from hora.torch.optimizer.reducer.reducer import GradientReducer

__all__ = ["AllReduce", "Strategy", "refuse_gradient_options"]


class Strategy:
    """What a ``DistributedOptimizer`` asks, and when. This one lets each rank learn alone.

    An algorithm is a subclass that overrides what it needs, and an object of it is passed as
    ``DistributedOptimizer(algorithm=…)``. The simplest local SGD, whole:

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

    In each step the optimizer calls ``grad_ready`` during the backward pass, and then, within its
    ``step()``, ``before_step``, the wrapped optimizer's step, and ``after_step``. All ranks of the
    process set call alike, and must start their operations in the same order or under names; other
    ranks never call. What the constructor sets is the strategy's description: the optimizer works
    with a copy of it, and a pickled optimizer is built from it anew.

    Attributes:
        reduces_gradients: ``.grad`` is to hold what all ranks computed, before the step and after
            ``synchronize()``. The optimizer sees to it.
        takes_gradients: otherwise, this rank's own gradients are used before the step or after it,
            so a closure is called before.
        frees_gradients: the option to blame when a script needs all gradients between
            ``backward()`` and ``step()``, because this strategy has used and freed them by then.
        trains_apart: after a step, ranks have parameters of their own, or a wrapped optimizer's
            state. When others fail, a rank of an elastic job then goes on with what it had.
        own: what of ``state_dict`` is this rank's alone, so that one that joins begins without it.
        optimizer: the wrapped optimizer.
        reducer: combines tensors over the ranks, in the way that the script has asked for: op,
            compression, process set. It knows the parameters' names.
    """

    reduces_gradients = False
    takes_gradients = False
    frees_gradients = ""
    trains_apart = True
    own: frozenset[str] = frozenset()
    optimizer: torch.optim.Optimizer
    reducer: GradientReducer

    def attach(
        self,
        optimizer: torch.optim.Optimizer,
        reducer: GradientReducer,
        settings: OptimizerSettings,
    ) -> None:
        """Begins to work with an optimizer; ``UsageError`` for settings that make no sense here."""
        del settings
        self.optimizer = optimizer
        self.reducer = reducer

    def parameters_added(self, indices: range) -> None:
        """The optimizer has got more parameters, at these places among all of them."""

    def parameters_exchanged(self, indices: Sequence[int]) -> None:
        """Other parameters have taken these places, and the names there."""

    def grad_ready(self, name: str, parameter: torch.Tensor) -> None:
        """The last backward pass of a step has made this gradient, which is this rank's own.

        Called on autograd's threads, one at a time, and only if a subclass overrides it. A rank
        that does not use a parameter gets no call for it.
        """

    def before_step(self) -> bool:
        """The gradients are complete, unless a closure is to make them.

        Returns whether the wrapped optimizer is to step on them.
        """
        return True

    def after_step(self) -> None:
        """The wrapped optimizer has stepped, or was not to."""

    def undo_step(self) -> None:
        """The wrapped optimizer's step or ``after_step`` has raised, which the script will see."""

    def set_weight(self, weight: float) -> None:
        """This rank is to count so much in averages from now on; 0: it has no data."""
        self.reducer.set_weight(weight)

    def flush(self) -> None:
        """Leaves all ranks with the same parameters, where they are not the same after a step."""

    def state_dict(self) -> dict[str, Any]:
        """What it has learnt itself: plain data and tensors, saved with the optimizer's state."""
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Takes up what ``state_dict`` gave, instead of what was learnt since."""

    def begin_anew(self, description: Strategy, settings: OptimizerSettings) -> None:
        """Forgets all that it has learnt."""
        vars(self).update(vars(copy.copy(description)))
        self.attach(self.optimizer, self.reducer, settings)


class AllReduce(Strategy):
    """All ranks step with the same gradients, those of all of them."""

    reduces_gradients = True
    trains_apart = False


def refuse_gradient_options(settings: OptimizerSettings, why: str) -> None:
    """For strategies that send no gradients."""
    if settings.groups or settings.sparse_as_dense or settings.views:
        raise UsageError(
            f"{why}; groups, sparse_as_dense and gradient_as_bucket_view are about gradients"
        )
