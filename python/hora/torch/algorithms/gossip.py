"""Gossip training: each rank steps locally and averages parameters with a few neighbors."""

from __future__ import annotations

from operator import itemgetter
from typing import Any, NoReturn

import torch

from hora.errors import UsageError
from hora.ops import ReduceOp
from hora.process_sets import rank_in_set
from hora.torch.algorithms.delta_codec import check_delta_codec
from hora.torch.algorithms.neighbor_exchange import NeighborExchange
from hora.torch.algorithms.topologies import Topology, resolve_topology
from hora.torch.optimizer.optimizer_settings import OptimizerSettings
from hora.torch.optimizer.reducer.encoding import GradientEncoding
from hora.torch.optimizer.reducer.reducer import GradientReducer
from hora.torch.optimizer.reducer.weighted_average import start_each
from hora.torch.optimizer.strategy import Strategy, refuse_gradient_options

__all__ = ["Gossip"]


class Gossip(Strategy):
    """Averages parameters with neighboring ranks, so that no operation waits for all ranks.

    Updates spread from round to round, so the ranks' parameters are similar but not identical. Call
    ``flush()`` to give all ranks the mean before evaluating or saving the model. Optimizer state
    such as momentum stays local.

    All ranks must start from the same parameters (``broadcast_parameters``) and take the same
    number of steps. Parameters are sent through host memory. With ``BF16``, ``FP16``, ``Int8`` or
    ``Int4`` compression, messages to other hosts encode the change since the previous message.

    Args:
        topology: "exp2" sends to the ranks at distance 1, 2, 4, ...; "one-peer exp2" to one of them
            per round, in turn; "ring" to both adjacent ranks; "full" to all. Alternatively, a
            function of (rank, size, round) that returns two dicts {rank: weight}: the ranks to send
            to, and to receive from. Ranks are relative to the process set. The weight is that of
            the sender's parameters at the receiver; a sender keeps the weight that it does not
            send. The weights at a receiver need not sum to 1, because push-sum corrects for that.
        every: The number of steps between rounds.
        overlap: Run each round during the following steps; apply its result before the next round.
    """

    def __init__(
        self, topology: str | Topology = "exp2", every: int = 1, overlap: bool = False
    ) -> None:
        resolve_topology(topology)
        if not isinstance(every, int) or every < 1:
            raise UsageError(f"Gossip(every={every!r}): expected a positive integer")
        self.topology, self.every, self.overlap = topology, every, overlap

    def attach(
        self,
        optimizer: torch.optim.Optimizer,
        reducer: GradientReducer,
        settings: OptimizerSettings,
    ) -> None:
        """Validates the settings and initializes the state."""
        refuse_gradient_options(settings, "Gossip exchanges parameters")
        if settings.op != ReduceOp.AVERAGE:
            raise UsageError("Gossip averages parameters and requires op=Average")
        if settings.is_compressed:
            check_delta_codec(settings.compression)
        super().attach(optimizer, reducer, settings)
        self._exact = GradientEncoding(settings.op_options())
        self._process_set = settings.process_set
        self._exchange = NeighborExchange(settings.process_set)
        self._steps = self._rounds = 0
        self._mixing: list[torch.Tensor] = []  # the parameters of the round in flight
        self._flat = torch.empty(0)
        self._named: list[tuple[str, torch.Tensor]] = []  # the exchanged parameters, sorted by name

    def set_weight(self, weight: float) -> NoReturn:
        """Raises ``UsageError``, because the topology determines the weights."""
        raise UsageError("Gossip does not support set_weight(): the topology sets the weights")

    def before_step(self) -> bool:
        """Tracks changes to the set of trainable parameters."""
        self._track_parameters()
        return True

    def after_step(self) -> None:
        """Runs a round every ``every`` steps."""
        self._steps += 1
        if self._steps % self.every == 0 and self._process_set.size() != 1:
            self._finish_round()
            self._start_round()
            if not self.overlap:
                self._finish_round()

    def flush(self) -> None:
        """Sets the parameters of all ranks to their mean."""
        self._track_parameters()
        self._average()

    def state_dict(self) -> dict[str, Any]:
        """Returns the step and round counts. A round in flight is not saved."""
        return {"steps": self._steps, "rounds": self._rounds} if self._steps else {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restores the counts, drops a round in flight and resets delta compression."""
        self._mixing = []
        self._exchange.reset()
        self._steps, self._rounds = state["steps"], state["rounds"]

    def _track_parameters(self) -> None:
        """If the set of parameters has changed, averages the previous set over all ranks."""
        named = sorted(self.reducer.named_parameters(), key=itemgetter(0))
        if self._named and [id(p) for _, p in named] != [id(p) for _, p in self._named]:
            self._average()
        self._named = named

    def _average(self) -> None:
        self._finish_round()
        parameters, values = self._flatten()
        _add_flat(parameters, self._exchange.biased(values) - values)
        self._exchange.reset()
        start_each(self._named, lambda _: self._exact, None)()

    def _start_round(self) -> None:
        topology = resolve_topology(self.topology)
        send, receive = topology(*rank_in_set(self._process_set), self._rounds)
        self._mixing, values = self._flatten()
        self._exchange.start(self._rounds, send, receive, values, self.reducer.codec)
        self._rounds += 1

    def _finish_round(self) -> None:
        mixing, self._mixing = self._mixing, []
        if mixing:
            _add_flat(mixing, self._exchange.finish())

    def _flatten(self) -> tuple[list[torch.Tensor], torch.Tensor]:
        """Returns the parameters and their concatenated values in host memory."""
        parameters = [parameter.detach() for _, parameter in self._named]
        rows = [parameter.reshape(-1) for parameter in parameters]
        if self._flat.numel() != sum(map(len, rows)):
            self._flat = torch.cat(rows)
        return parameters, torch.cat(rows, out=self._flat).cpu()


def _add_flat(parameters: list[torch.Tensor], deltas: torch.Tensor) -> None:
    start = 0
    for parameter in parameters:
        delta = deltas[start : start + parameter.numel()]
        parameter.add_(delta.view_as(parameter).to(parameter.device))
        start += parameter.numel()
