"""Training with parameter servers: ranks push updates and pull the current parameters."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Literal

import torch

from hora import _core
from hora.errors import UsageError
from hora.ops import SequenceCounter
from hora.torch.algorithms.parameter_client import (
    ParameterClient,
    ParameterDelta,
    ServerState,
    allreduce_max,
    as_float32,
    server_addresses,
)
from hora.torch.algorithms.server_update_rules import ADD_RULE, check_server_settings, rules_of
from hora.torch.optimizer.optimizer_settings import OptimizerSettings
from hora.torch.optimizer.reducer.reducer import GradientReducer
from hora.torch.optimizer.strategy import Strategy

_groups = SequenceCounter()  # only its reset_count is used, to detect a new group of ranks


class ParameterServer(Strategy):
    """Keeps the parameters on servers, which ``horarun --servers M`` starts alongside the ranks.

    All ranks must start from the same parameters (``broadcast_parameters``). With ``staleness``
    above 0 their parameters then differ slightly; call ``flush()`` to load the servers' values on
    all ranks before evaluating or saving the model. A rank whose gradients are not finite pushes
    nothing in that step. A codec (``compression=``) applies to pushes; pulls are float32.

    Args:
        servers: The number of servers to shard the parameters over; all by default.
        staleness: The number of steps by which a rank may lead the slowest one. 0 is synchronous,
            like ``AllReduce()``; ``math.inf`` is fully asynchronous.
        push: With "grad", ranks push gradients, and the servers run the wrapped optimizer (SGD,
            Adam or AdamW) and keep its state. With "delta", ranks run any optimizer locally and
            push the change in the parameters.
        damp: Scale a push down if its rank has missed more updates than there are other ranks.
    """

    takes_gradients = True
    trains_apart = False

    def __init__(
        self,
        servers: int | None = None,
        staleness: float = 0,
        push: Literal["grad", "delta"] = "grad",
        damp: bool = True,
    ) -> None:
        if servers is not None and servers < 1:
            raise UsageError(f"ParameterServer(servers={servers}): expected a positive integer")
        if not staleness >= 0 or push not in ("grad", "delta"):
            raise UsageError(
                f"ParameterServer(staleness={staleness!r}, push={push!r}): staleness must be at "
                'least 0 or math.inf, and push "grad" or "delta"'
            )
        self.servers, self.staleness, self.push, self.damp = servers, staleness, push, damp
        server_addresses(servers)

    def attach(
        self,
        optimizer: torch.optim.Optimizer,
        reducer: GradientReducer,
        settings: OptimizerSettings,
    ) -> None:
        """Validates the settings and initializes the state."""
        check_server_settings(settings)
        super().attach(optimizer, reducer, settings)
        self._process_set = settings.process_set
        self._encoding = settings.encoding(reducer.names)
        self._steps = 0
        self._client: ParameterClient | None = None
        self._reset_count = -1
        self._server_state: ServerState = {}  # loaded, and not yet sent to the servers
        self._before: dict[torch.Tensor, torch.Tensor] = {}  # before this step, for push="delta"

    def parameters_exchanged(self, _: Sequence[int]) -> None:
        """Restarts the servers' state at the next step."""
        self._client, self._server_state = None, {}

    def before_step(self) -> bool:
        """Connects if necessary. Runs the local step only for ``push="delta"``."""
        if self._client is None or self._reset_count != _groups.reset_count:
            self._server_state = self._current_server_state()
            self._reset_count = _groups.reset_count
            self._steps = allreduce_max(self._steps, self._process_set)
            self._client = ParameterClient(
                server_addresses(self.servers), self.reducer, self._process_set,
                staleness=self.staleness, damp=self.damp, server_state=self._server_state,
                encoding=self._encoding,
            )  # fmt: skip
        if self.push == "grad":
            return False
        trained = [parameter for _, parameter in self.reducer.named_parameters()]
        self._before = {parameter: as_float32(parameter).clone() for parameter in trained}
        return self.reducer.weight != 0

    def after_step(self) -> None:
        """Pushes this step's gradients or deltas and pulls the parameters."""
        assert self._client
        deltas = self._gradients() if self.push == "grad" else self._deltas()
        weight = 1.0 if self.reducer.weight is None else self.reducer.weight
        if not all(delta.push is None or delta.push.sum().isfinite() for delta in deltas):
            weight = 0.0
        self._client.exchange(self._steps, weight, deltas)
        self._steps += 1
        self._before = {}

    def _deltas(self) -> list[ParameterDelta]:
        before = self._before.items()
        return [ParameterDelta(p, old, as_float32(p) - old, ADD_RULE) for p, old in before]

    def _gradients(self) -> list[ParameterDelta]:
        rules = rules_of(self.optimizer)
        return [
            ParameterDelta(
                p, as_float32(p), None if p.grad is None else as_float32(p.grad), rules[p]
            )
            for _, p in self.reducer.named_parameters()
        ]

    def flush(self) -> None:
        """Loads the servers' parameters on all ranks and aligns their step counts."""
        if self._client:
            self._client.pause()
            self._steps = allreduce_max(self._steps, self._process_set)  # also waits for all pushes
            self._client.read()
            allreduce_max(0, self._process_set)  # waits for all reads

    def state_dict(self) -> dict[str, Any]:
        """Returns the step count and the servers' optimizer state."""
        return {"steps": self._steps, "learnt": self._current_server_state()} if self._steps else {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Reinitializes the servers at the next step, with this state and the local parameters."""
        self._steps, self._server_state, self._client = state["steps"], state["learnt"], None

    def _current_server_state(self) -> ServerState:
        if self._client is None:
            return self._server_state
        rules = rules_of(self.optimizer).values() if self.push == "grad" else [ADD_RULE]
        return self._client.read_state(max(map(_core.num_moments, rules)))
