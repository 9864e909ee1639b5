"""Ranks push what they learn to servers, and go on from what all have learnt."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Literal

import torch

from hora import _core
from hora.errors import UsageError
from hora.ops import SequenceCounter
from hora.torch.algorithms.parameter_client import (
    Change,
    Learnt,
    ServedParameters,
    agreed,
    on_host,
    server_addresses,
)
from hora.torch.algorithms.server_update_rules import ADDING, refuse_settings, rules_of
from hora.torch.optimizer.optimizer_settings import OptimizerSettings
from hora.torch.optimizer.reducer.reducer import GradientReducer
from hora.torch.optimizer.strategy import Strategy

__all__ = ["ParameterServer"]

_groups = SequenceCounter()  # its `reset_count` tells one group of ranks from the next


class ParameterServer(Strategy):
    """Keeps the parameters on servers, which ``horarun --servers M`` starts beside the ranks.

    Args:
        servers: how many of them to use; by default all. Each keeps a part of the parameters.
        staleness: how many steps a rank may be ahead of the slowest one. 0: all go in step, as with
            ``AllReduce()``; ``math.inf``: nobody waits for anybody.
        push: "grad": ranks push gradients, and the servers take the steps of the wrapped optimizer
            (SGD, Adam or AdamW) and keep its state. "delta": ranks take steps themselves, with any
            optimizer, and push how the parameters have changed.
        damp: a push counts less if more updates came before it than there are other ranks.

    Ranks must begin with the same parameters (``broadcast_parameters``). Unless they go in step,
    these are then similar, not the same: ``flush()`` gives all ranks those of the servers. Call it
    before the model is evaluated or saved. A rank whose gradients are not finite pushes nothing in
    that step. By a codec (``compression=``) what is pushed travels in fewer bytes; parameters come
    back as float32.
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
            raise UsageError(f"ParameterServer(servers={servers}): a whole number from 1 is needed")
        if not staleness >= 0 or push not in ("grad", "delta"):
            raise UsageError(
                f"ParameterServer(staleness={staleness!r}, push={push!r}): steps from 0 on, or "
                'math.inf, and "grad" or "delta"'
            )
        self.servers, self.staleness, self.push, self.damp = servers, staleness, push, damp
        server_addresses(servers)

    def attach(
        self,
        optimizer: torch.optim.Optimizer,
        reducer: GradientReducer,
        settings: OptimizerSettings,
    ) -> None:
        """Begins before the first step."""
        refuse_settings(settings)
        super().attach(optimizer, reducer, settings)
        self._process_set = settings.process_set
        self._forms = settings.forms(reducer.names)
        self._steps = 0
        self._served: ServedParameters | None = None
        self._group = -1
        self._learnt: Learnt = {}  # until servers have it
        self._before: dict[torch.Tensor, torch.Tensor] = {}  # this step; push="delta"

    def parameters_exchanged(self, _: Sequence[int]) -> None:
        """The servers begin anew."""
        self._served, self._learnt = None, {}

    def before_step(self) -> bool:
        """Lets this rank step if it is to push what that changes."""
        if self._served is None or self._group != _groups.reset_count:
            self._learnt = self._learnt_so_far()
            self._group = _groups.reset_count
            self._steps = agreed(self._steps, self._process_set)
            self._served = ServedParameters(
                server_addresses(self.servers), self.reducer, self._process_set,
                staleness=self.staleness, damp=self.damp, learnt=self._learnt,
                forms=self._forms,
            )  # fmt: skip
        if self.push == "grad":
            return False
        trained = [parameter for _, parameter in self.reducer.named_parameters()]
        self._before = {parameter: on_host(parameter).clone() for parameter in trained}
        return self.reducer.weight != 0

    def after_step(self) -> None:
        """Pushes what this rank has learnt, and takes what all have."""
        assert self._served
        changes = self._gradients() if self.push == "grad" else self._deltas()
        weight = 1.0 if self.reducer.weight is None else self.reducer.weight
        if not all(change.push is None or change.push.sum().isfinite() for change in changes):
            weight = 0.0
        self._served.exchange(self._steps, weight, changes)
        self._steps += 1
        self._before = {}

    def _deltas(self) -> list[Change]:
        return [Change(p, old, on_host(p) - old, ADDING) for p, old in self._before.items()]

    def _gradients(self) -> list[Change]:
        rules = rules_of(self.optimizer)
        return [
            Change(p, on_host(p), None if p.grad is None else on_host(p.grad), rules[p])
            for _, p in self.reducer.named_parameters()
        ]

    def flush(self) -> None:
        """Gives all ranks what the servers have, and lets them go on from the same step."""
        if self._served:
            self._served.rest()
            self._steps = agreed(self._steps, self._process_set)  # and all have pushed
            self._served.read()
            agreed(0, self._process_set)  # all have read

    def state_dict(self) -> dict[str, Any]:
        """The steps, and the optimizer's state as the servers have it."""
        return {"steps": self._steps, "learnt": self._learnt_so_far()} if self._steps else {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Servers begin anew with that, and with the parameters as they are at the next step."""
        self._steps, self._learnt, self._served = state["steps"], state["learnt"], None

    def _learnt_so_far(self) -> Learnt:
        if self._served is None:
            return self._learnt
        rules = rules_of(self.optimizer).values() if self.push == "grad" else [ADDING]
        return self._served.learnt(max(map(_core.moments_of, rules)))
