"""Local SGD and DiLoCo: ranks train independently and average their updates periodically."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Any, NoReturn

import torch

from hora.errors import UsageError
from hora.torch.algorithms.catch_up import adopt_leader
from hora.torch.algorithms.synced_parameters import MakeOptimizer, SyncedParameters
from hora.torch.optimizer.optimizer_settings import OptimizerSettings
from hora.torch.optimizer.reducer.reducer import GradientReducer
from hora.torch.optimizer.strategy import Strategy, refuse_gradient_options, reject_synchronize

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

    reducer: GradientReducer

    def __init__(
        self,
        every: int,
        outer: MakeOptimizer | None = None,
        overlap: int = 0,
        fragments: int = 1,
        warmup: int = 0,
    ) -> None:
        self.every = every
        self.outer = outer
        self.overlap = overlap
        self.fragments = fragments
        self.warmup = warmup
        minimums = {"every": 1, "overlap": 0, "fragments": 1, "warmup": 0}
        for name, low in minimums.items():
            value = getattr(self, name)
            if not isinstance(value, int) or value < low:
                raise UsageError(f"LocalSGD({name}={value!r}): expected an integer >= {low}")
        if overlap >= every:
            raise UsageError(
                f"LocalSGD(every={every}, overlap={overlap}): expected overlap < every, because an "
                "exchange must finish before the next one starts. Lower overlap or raise every"
            )
        if fragments > every:
            raise UsageError(
                f"LocalSGD(every={every}, fragments={fragments}): expected fragments <= every, "
                "because each fragment is sent in a different step. Lower fragments or raise every"
            )

    own = frozenset({"weights", "local"})

    def _on_attach(self, settings: OptimizerSettings) -> None:
        """Validates the settings and initializes the state."""
        refuse_gradient_options(settings, "LocalSGD exchanges parameters")
        self._process_set = settings.process_set
        self._steps = 0
        self._synced = SyncedParameters(self.reducer, self.outer, settings)
        self._weights = [0.0] * self.fragments  # summed since each fragment's last exchange
        self._in_flight: deque[tuple[int, list[str]]] = deque()  # (last step, parameter names)
        self._exchanged: list[str] = []  # the parameters whose exchange ended in the last step

    def parameters_exchanged(self, _: Sequence[int]) -> None:
        """Drops the copies of the replaced parameters."""
        self._synced.drop_removed()

    def on_synchronize(self) -> NoReturn:
        """Raises ``UsageError``, because gradients are never averaged."""
        reject_synchronize("LocalSGD")

    def before_step(self) -> bool:
        """Tracks new and changed parameters. Skips the step on a rank whose weight is 0."""
        self._synced.track_new()
        self._synced.detect_overwrites()
        return self.reducer.weight != 0

    def after_step(self) -> None:
        """Starts and finishes the exchanges that are due."""
        self._steps += 1
        self._weights = [weight + (self.reducer.weight or 0) for weight in self._weights]
        self._exchanged = []
        if self._steps <= self.warmup:
            self._average()
        else:
            for fragment in range(self.fragments):
                if self._steps % self.every == fragment * self.every // self.fragments:
                    names = self._start(fragment, keeps_training=self.overlap > 0)
                    self._in_flight.append((self._steps + self.overlap, names))
            while self._in_flight and self._in_flight[0][0] <= self._steps:
                self._finish(self._in_flight.popleft()[1])
        self._synced.record_distances()

    def flush(self) -> None:
        """Averages the updates since the last exchange, without compression.

        A codec's residuals are not sent, because later local steps have mostly compensated.
        """
        self._synced.detect_overwrites()
        while self._in_flight:
            self._finish(self._in_flight.popleft()[1])
        self._average(exact=True)
        self._synced.average_frozen()
        self._synced.record_distances()

    def after_join(self) -> None:
        """Continues from the parameters and the state of the rank with the most steps."""
        adopt_leader(self, self._steps, self._process_set)

    def has_equal_replicas(self) -> bool:
        """Returns whether an exchange ended in the last step."""
        return bool(self._exchanged)

    def replica_tensors(self) -> list[tuple[str, torch.Tensor]]:
        """Returns the synchronized copies of the parameters of that exchange."""
        return self._synced.copies_of(self._exchanged)

    def state_dict(self) -> dict[str, Any]:
        """Returns the state, including the results of exchanges in flight, for which it waits."""
        if not self._steps:
            return {}
        in_flight = [[last, names] for last, names in self._in_flight]
        state = {"steps": self._steps, "weights": self._weights, "in_flight": in_flight}
        return state | self._synced.state_dict()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Waits for the exchanges in flight, discards them and loads ``state``."""
        self._steps = state["steps"]
        self._weights = list(state.get("weights", [0.0] * self.fragments))
        self._in_flight = deque((last, list(names)) for last, names in state.get("in_flight", []))
        self._synced.load_state_dict(state)

    def _average(self, *, exact: bool = False) -> None:
        parts = [self._start(part, exact=exact) for part in range(self.fragments)]
        for names in parts:
            self._finish(names, skip_outer=True)

    def _start(
        self, fragment: int, *, keeps_training: bool = False, exact: bool = False
    ) -> list[str]:
        weight = None if self.reducer.weight is None else self._weights[fragment] or _TINY_WEIGHT
        self._weights[fragment] = 0.0
        part = slice(fragment, None, self.fragments)
        return self._synced.start(part, weight, keeps_training=keeps_training, exact=exact)

    def _finish(self, names: list[str], *, skip_outer: bool = False) -> None:
        self._exchanged += self._synced.finish(names, skip_outer=skip_outer)
