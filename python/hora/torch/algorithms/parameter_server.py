"""Training with parameter servers: ranks push updates and pull the current parameters."""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from typing import Any, Literal, NoReturn

import torch

from hora import _core
from hora._internal.script_warnings import warn
from hora.core.ops import reset_count
from hora.errors import UsageError
from hora.torch.algorithms.catch_up import adopt_leader
from hora.torch.algorithms.parameter_client import (
    ParameterClient,
    ParameterDelta,
    ServerState,
    as_float32_all,
    float32_copies,
    server_addresses,
)
from hora.torch.algorithms.server_update_rules import ADD_RULE, check_server_settings, rules_of
from hora.torch.algorithms.tensor_values import are_finite
from hora.torch.operations.barriers import before_join_hooks
from hora.torch.optimizer.optimizer_settings import OptimizerSettings
from hora.torch.optimizer.partial_step import has_original_step
from hora.torch.optimizer.reducer.reducer import GradientReducer
from hora.torch.optimizer.replica_check import allreduce_max
from hora.torch.optimizer.step_hooks import has_step_hooks
from hora.torch.optimizer.strategy import Strategy, reject_synchronize

_attached: weakref.WeakSet[ParameterServer] = weakref.WeakSet()


class ParameterServer(Strategy):
    """Keeps the parameters on servers, which ``horarun --servers M`` starts alongside the ranks.

    All ranks must start from the same parameters (``broadcast_parameters``). With ``staleness``
    above 0 their parameters then differ slightly; call ``flush()`` to load the servers' values on
    all ranks before evaluating or saving the model. A rank whose gradients are not finite pushes
    nothing in that step, and warns unless it uses a ``GradScaler``. Changes that the script makes
    to the parameters are sent to the servers. A codec (``compression=``) applies to pushes; pulls
    are float32.

    Args:
        servers: The number of servers to shard the parameters over; all by default.
        staleness: The number of steps by which a rank may lead the slowest one. 0 is synchronous,
            like ``AllReduce()``; ``math.inf`` is fully asynchronous.
        push: With "grad", ranks push gradients, and the servers run the wrapped optimizer (SGD,
            Adam or AdamW) and keep its state. With "delta", ranks run any optimizer locally and
            push the change in the parameters.
        damp: Scale a push down if its rank has missed more updates than there are other ranks.
    """

    reducer: GradientReducer
    takes_gradients = True
    has_local_state = False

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
        self.servers = servers
        self.staleness = staleness
        self.push = push
        self.damp = damp
        server_addresses(servers)

    def _on_attach(self, settings: OptimizerSettings) -> None:
        """Validates the settings and initializes the state."""
        check_server_settings(settings)
        self._process_set = settings.process_set
        self._encoding = settings.encoding(self.reducer.names)
        self._steps = 0
        self._client: ParameterClient | None = None
        self._reset_count = -1
        self._server_state: ServerState = {}  # loaded, and not yet sent to the servers
        self._before: dict[torch.Tensor, torch.Tensor] = {}  # before this step, for push="delta"
        self._residuals: dict[str, torch.Tensor] = {}
        self._not_finite: torch.Tensor | None = None  # a parameter whose update is left out
        self.has_local_state = self.push == "delta"  # each rank has its own optimizer state
        self.own = frozenset({"errors"} if settings.is_compressed else ())
        _attached.add(self)

    def parameters_exchanged(self, _: Sequence[int]) -> None:
        """Restarts the servers' state at the next step."""
        self._client = None
        self._server_state = {}
        self._residuals = {}

    def on_synchronize(self) -> NoReturn:
        """Raises ``UsageError``, because only the servers average."""
        reject_synchronize("ParameterServer")

    def before_step(self) -> bool:
        """Connects if necessary. Runs the local step only for ``push="delta"``."""
        if self._client is None or self._reset_count != reset_count():
            self._server_state = self._current_server_state()
            self._reset_count = reset_count()
            (self._steps,) = self._maximum(self._steps)
            self._client = ParameterClient(
                server_addresses(self.servers),
                self.reducer,
                self._process_set,
                staleness=self.staleness,
                damp=self.damp,
                server_state=self._server_state,
                encoding=self._encoding,
                residuals=self._residuals,
            )
        self._client.send_edits()
        self._not_finite = None
        if self.push == "grad":
            return False
        trained = [parameter for _, parameter in self.reducer.named_parameters()]
        self._before = float32_copies(trained)
        if self.reducer.feedback.scaler is None:  # the step would corrupt the local optimizer state
            self._not_finite = _first_not_finite([(p, p.grad) for p in trained])
        return self.reducer.weight != 0 and self._not_finite is None

    def after_step(self) -> None:
        """Pushes this step's gradients or deltas and pulls the parameters."""
        assert self._client
        deltas = self._gradients() if self.push == "grad" else self._deltas()
        weight = 1.0 if self.reducer.weight is None else self.reducer.weight
        culprit = self._not_finite
        if culprit is None:
            culprit = _first_not_finite([(delta.parameter, delta.push) for delta in deltas])
        self._client.exchange(self._steps, weight if culprit is None else 0.0, deltas)
        self._steps += 1
        self._before = {}
        is_expected = self.push == "grad" and self.reducer.feedback.scaler is not None
        if culprit is not None and weight and not is_expected:
            warn(
                f"ParameterServer: rank {_core.topology().rank} skipped a step because its update "
                f"of '{self.reducer.names_by_parameter[culprit]}' is not finite. Lower the "
                "learning rate, or use GradScaler with float16",
                RuntimeWarning,
            )

    def _deltas(self) -> list[ParameterDelta]:
        pairs = zip(self._before.items(), as_float32_all(self._before), strict=True)
        return [ParameterDelta(p, new - old, ADD_RULE) for (p, old), new in pairs]

    def _gradients(self) -> list[ParameterDelta]:
        rules = rules_of(self.optimizer)
        if has_step_hooks(self.optimizer) or not has_original_step(self.optimizer):
            warn(
                f"ParameterServer: the step of {type(self.optimizer).__name__} is patched or has "
                "hooks, but the servers run only its original update rule. To run the step on the "
                'ranks, use ParameterServer(push="delta")',
                RuntimeWarning,
            )
        trained = [parameter for _, parameter in self.reducer.named_parameters()]
        pushes = as_float32_all(p.grad for p in trained if p.grad is not None)
        return [
            ParameterDelta(p, None if p.grad is None else next(pushes), rules[p]) for p in trained
        ]

    def flush(self) -> None:
        """Loads the servers' parameters on all ranks and aligns their step counts."""
        if self._client:
            self._steps = self._client.flush(self._steps)

    def after_join(self) -> None:
        """Flushes, or starts a new worker group if some ranks are not part of the current one."""
        group = self._client.group if self._client else 0
        high, low = self._maximum(group, -group)
        if high == -low:
            self.flush()
            return
        adopt_leader(self, self._steps, self._process_set)
        self._server_state = self._current_server_state()
        self._client = None

    def has_equal_replicas(self) -> bool:
        """Returns False: ranks may be at different steps, and they all pull from one source."""
        return False

    def state_dict(self) -> dict[str, Any]:
        """Returns the step count, the servers' optimizer state and this rank's residuals."""
        if not self._steps:
            return {}
        state = {"steps": self._steps, "learnt": self._current_server_state()}
        return state | {"errors": self._residuals, "sent": dict(self._encoding.sent)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Reinitializes the servers at the next step, with this state and the local parameters."""
        self._steps = state["steps"]
        self._server_state = state["learnt"]
        self._client = None
        errors = state.get("errors", {}).items()
        self._residuals = {name: residual.to("cpu", copy=True) for name, residual in errors}
        self._encoding.sent.clear()
        self._encoding.sent.update(state.get("sent", {}))

    def _maximum(self, *numbers: int) -> list[int]:
        self.reducer.assign_names()
        return allreduce_max(numbers, self._process_set, f"{self.reducer.prefix}worker group")

    def _current_server_state(self) -> ServerState:
        if self._client is None:
            return self._server_state
        rules = rules_of(self.optimizer).values() if self.push == "grad" else [ADD_RULE]
        return self._client.read_state(max(map(_core.num_moments, rules)))


def _first_not_finite(
    updates: Sequence[tuple[torch.Tensor, torch.Tensor | None]],
) -> torch.Tensor | None:
    """Returns the parameter of the first (parameter, update) pair with an infinity or NaN."""
    present = {parameter: update for parameter, update in updates if update is not None}
    flags = zip(present, are_finite(list(present.values())), strict=True)
    return next((parameter for parameter, is_finite in flags if not is_finite), None)


def _pause_before_join(set_id: int) -> None:
    """Notifies the servers that they must not wait for this rank."""
    for each in _attached:
        if each._client and each._process_set.process_set_id == set_id:
            each._client.pause()


before_join_hooks.append(_pause_before_join)
