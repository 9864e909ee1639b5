"""Local SGD and DiLoCo: ranks train independently and average their updates periodically."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import torch

from hora.errors import HoraError, UsageError
from hora.torch.algorithms.synced_parameters import Exchange, MakeOptimizer, SyncedParameters
from hora.torch.optimizer.optimizer_settings import OptimizerSettings
from hora.torch.optimizer.reducer.reducer import GradientReducer
from hora.torch.optimizer.strategy import Strategy, refuse_gradient_options

__all__ = ["LocalSGD"]

_TINY_WEIGHT = 1e-30  # replaces 0, so that ranks count equally if all weights are 0


class LocalSGD(Strategy):
    """Averages the ranks' parameters every ``every`` steps and sends nothing in between.

    The ranks average their updates since the last exchange (weighted, after ``set_weight``) and
    continue from the same parameters. With an ``outer`` optimizer, which takes the mean update as
    its gradient, this is DiLoCo. The wrapped optimizer's state, such as momentum, stays local.

    All ranks must start from the same parameters (``broadcast_parameters``). Call ``flush()``
    before evaluating or saving the model. Needs memory for one copy of the parameters (two with
    ``overlap``) and for the outer optimizer's state.

    Args:
        every: The number of steps between two exchanges of a parameter.
        outer: Builds the outer optimizer from parameters; None applies the mean update directly.
            DiLoCo: ``lambda params: torch.optim.SGD(params, lr=0.7, momentum=0.9, nesterov=True)``.
        overlap: The number of steps that run during an exchange; their updates are added to its
            result. Must be less than ``every``.
        fragments: The number of parts, at most ``every``, into which the parameters are split. The
            parts are exchanged at different steps to spread the network load.
        warmup: The number of initial steps that each end in a full exchange, without ``outer``.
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
        minimums = {"every": 1, "overlap": 0, "fragments": 1, "warmup": 0}
        for name, low in minimums.items():
            value = getattr(self, name)
            if not isinstance(value, int) or value < low:
                raise UsageError(f"LocalSGD({name}={value!r}): expected an integer >= {low}")
        if overlap >= every or fragments > every:
            raise UsageError(
                f"LocalSGD(every={every}, overlap={overlap}, fragments={fragments}): expected "
                "overlap < every, fragments <= every. An exchange must end before the next one of "
                "the same parameters, and each fragment needs its own step"
            )

    own = frozenset({"weights"})

    def attach(
        self,
        optimizer: torch.optim.Optimizer,
        reducer: GradientReducer,
        settings: OptimizerSettings,
    ) -> None:
        """Validates the settings and initializes the state."""
        refuse_gradient_options(settings, "LocalSGD exchanges parameters")
        super().attach(optimizer, reducer, settings)
        self._process_set = settings.process_set
        self._steps = 0
        self._synced = SyncedParameters(reducer, self.outer)
        self._weights = [0.0] * self.fragments  # summed since each fragment's last exchange
        self._in_flight: deque[tuple[int, Exchange]] = deque()  # (step at which it ends, exchange)

    def parameters_exchanged(self, _: Sequence[int]) -> None:
        """Drops the copies of the replaced parameters."""
        self._synced.drop_removed()

    def before_step(self) -> bool:
        """Tracks new parameters. Skips the step on a rank whose weight is 0."""
        self._synced.track_new()
        return self.reducer.weight != 0

    def after_step(self) -> None:
        """Starts and finishes the exchanges that are due."""
        self._steps += 1
        self._weights = [weight + (self.reducer.weight or 0) for weight in self._weights]
        if self._steps <= self.warmup:
            self._average()
            return
        for fragment in range(self.fragments):
            if self._steps % self.every == fragment * self.every // self.fragments:
                exchange = self._start(fragment, keeps_training=self.overlap > 0)
                self._in_flight.append((self._steps + self.overlap, exchange))
        while self._in_flight and self._in_flight[0][0] <= self._steps:
            self._synced.finish(self._in_flight.popleft()[1])

    def flush(self) -> None:
        """Averages the updates since the last exchange, without compression.

        A codec's residuals are not sent, because later local steps have largely made up for them.
        """
        while self._in_flight:
            self._synced.finish(self._in_flight.popleft()[1])
        self._average(exact=True)
        self._synced.average_frozen(self._process_set)

    def state_dict(self) -> dict[str, Any]:
        """Returns the state as of the last completed exchange; pending updates are sent again."""
        state = {"steps": self._steps, "weights": self._weights, **self._synced.state_dict()}
        return state if self._steps else {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Waits for the exchanges in flight, discards them and loads ``state``."""
        while self._in_flight:
            with suppress(HoraError):  # a peer may have failed
                self._in_flight.popleft()[1].wait()
        self._steps = state["steps"]
        self._weights = list(state.get("weights", [0.0] * self.fragments))
        self._synced.load_state_dict(state)

    def _average(self, *, exact: bool = False) -> None:
        parts = [self._start(part, exact=exact) for part in range(self.fragments)]
        for exchange in parts:
            self._synced.finish(exchange, skip_outer=True)

    def _start(
        self, fragment: int, *, keeps_training: bool = False, exact: bool = False
    ) -> Exchange:
        weight = None if self.reducer.weight is None else self._weights[fragment] or _TINY_WEIGHT
        self._weights[fragment] = 0.0
        part = slice(fragment, None, self.fragments)
        return self._synced.start(part, weight, keeps_training=keeps_training, exact=exact)
