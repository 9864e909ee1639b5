"""Ranks train alone for many steps, and then combine what they have learnt."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import torch

from hora.errors import HoraError, UsageError
from hora.torch.algorithms.synced_parameters import Exchange, MakeOptimizer, SharedParameters
from hora.torch.optimizer.optimizer_settings import OptimizerSettings
from hora.torch.optimizer.reducer.reducer import GradientReducer
from hora.torch.optimizer.strategy import Strategy, refuse_gradient_options

__all__ = ["LocalSGD"]

_HARDLY = 1e-30  # a weight: ranks that have all learnt nothing count alike


class LocalSGD(Strategy):
    """Combines the ranks' parameters after every ``every`` steps, and sends nothing in between.

    Each rank's change since the last exchange is averaged (weighted, after ``set_weight``), and all
    go on from the same parameters. With an ``outer`` optimizer this is DiLoCo: the mean change is
    its gradient, so it has a learning rate and a momentum across exchanges. The states of the
    wrapped optimizers (momenta) stay each rank's own.

    Args:
        every: steps between two exchanges of a parameter.
        outer: makes the outer optimizer from parameters; without one, the mean is taken as it is.
            DiLoCo: ``lambda params: torch.optim.SGD(params, lr=0.7, momentum=0.9, nesterov=True)``.
        overlap: so many steps go on while an exchange is under way, and count on top of its result.
        fragments: parameters are exchanged in so many parts, at different steps, so that the
            network is used more evenly.
        warmup: for so many steps, all is exchanged after each one, without the outer optimizer.

    Ranks must begin with the same parameters (``broadcast_parameters``). ``flush()`` averages what
    was learnt since the last exchange: call it before the model is evaluated or saved. Needs memory
    for one copy of the parameters, two with ``overlap``, and the outer optimizer's.
    """

    def __init__(
        self,
        every: int,
        outer: MakeOptimizer | None = None,
        overlap: int = 0,
        fragments: int = 1,
        warmup: int = 0,
    ) -> None:
        self.every, self.outer, self.overlap = every, outer, overlap
        self.fragments, self.warmup = fragments, warmup
        least = {"every": 1, "overlap": 0, "fragments": 1, "warmup": 0}
        for name, low in least.items():
            value = getattr(self, name)
            if not isinstance(value, int) or value < low:
                raise UsageError(f"LocalSGD({name}={value!r}): a whole number from {low} is needed")
        if overlap >= every or fragments > every:
            raise UsageError(
                f"LocalSGD(every={every}, overlap={overlap}, fragments={fragments}): an exchange "
                "ends before the next one of the same parameters, and each fragment has a step of "
                "its own: overlap < every, fragments <= every"
            )

    own = frozenset({"weights"})

    def attach(
        self,
        optimizer: torch.optim.Optimizer,
        reducer: GradientReducer,
        settings: OptimizerSettings,
    ) -> None:
        """Begins before the first step."""
        refuse_gradient_options(settings, "LocalSGD exchanges parameters")
        super().attach(optimizer, reducer, settings)
        self._process_set = settings.process_set
        self._steps = 0
        self._shared = SharedParameters(reducer, self.outer)
        self._weights = [0.0] * self.fragments  # of the steps since the last exchange
        self._under_way: deque[tuple[int, Exchange]] = deque()  # with the step after which it ends

    def parameters_exchanged(self, _: Sequence[int]) -> None:
        """Forgets the old ones."""
        self._shared.forget_others()

    def before_step(self) -> bool:
        """Looks for new parameters; a rank without data does not step."""
        self._shared.follow()
        return self.reducer.weight != 0

    def after_step(self) -> None:
        """Begins and ends the exchanges whose turn it is."""
        self._steps += 1
        self._weights = [weight + (self.reducer.weight or 0) for weight in self._weights]
        if self._steps <= self.warmup:
            self._average()
            return
        for fragment in range(self.fragments):
            if self._steps % self.every == fragment * self.every // self.fragments:
                exchange = self._begin(fragment, keeps_training=self.overlap > 0)
                self._under_way.append((self._steps + self.overlap, exchange))
        while self._under_way and self._under_way[0][0] <= self._steps:
            self._shared.end(self._under_way.popleft()[1])

    def flush(self) -> None:
        """Averages what was learnt since the last exchange, without compression.

        What a codec has held back stays so: much of it is the same change, learnt again and again.
        """
        while self._under_way:
            self._shared.end(self._under_way.popleft()[1])
        self._average(exact=True)
        self._shared.average_frozen(self._process_set)

    def state_dict(self) -> dict[str, Any]:
        """What all ranks have in common; what is under way is sent again."""
        state = {"steps": self._steps, "weights": self._weights, **self._shared.state_dict()}
        return state if self._steps else {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Takes that up."""
        while self._under_way:
            with suppress(HoraError):  # of ranks that are gone
                self._under_way.popleft()[1].wait()
        self._steps = state["steps"]
        self._weights = list(state.get("weights", [0.0] * self.fragments))
        self._shared.load_state_dict(state)

    def _average(self, *, exact: bool = False) -> None:
        parts = [self._begin(part, exact=exact) for part in range(self.fragments)]
        for exchange in parts:
            self._shared.end(exchange, plainly=True)

    def _begin(
        self, fragment: int, *, keeps_training: bool = False, exact: bool = False
    ) -> Exchange:
        weight = None if self.reducer.weight is None else self._weights[fragment] or _HARDLY
        self._weights[fragment] = 0.0
        part = slice(fragment, None, self.fragments)
        return self._shared.begin(part, weight, keeps_training=keeps_training, exact=exact)
