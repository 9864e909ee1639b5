"""Ranks step alone, and average their parameters with those of a few others."""

from __future__ import annotations

from operator import itemgetter
from typing import Any, NoReturn

import torch

from hora.errors import UsageError
from hora.ops import ReduceOp
from hora.process_sets import rank_in_set
from hora.torch.algorithms.delta_codec import refuse_unfit
from hora.torch.algorithms.neighbor_exchange import Neighbours
from hora.torch.algorithms.topologies import Topology, chosen_topology
from hora.torch.optimizer.optimizer_settings import OptimizerSettings
from hora.torch.optimizer.reducer.encoding import GradientForms
from hora.torch.optimizer.reducer.reducer import GradientReducer
from hora.torch.optimizer.reducer.weighted_average import start_each
from hora.torch.optimizer.strategy import Strategy, refuse_gradient_options

__all__ = ["Gossip"]


class Gossip(Strategy):
    """Averages parameters with those of neighbours; no operation waits for all ranks.

    What all have learnt spreads from round to round, so ranks have similar parameters, not the
    same: ``flush()`` gives all of them the mean. Call it before the model is evaluated or saved.
    The states of the wrapped optimizers (momenta) stay each rank's own.

    Args:
        topology: who the neighbours are. "exp2": those 1, 2, 4, … ranks away; "one-peer exp2": one
            of them after the other, so that each rank sends its parameters once a round; "ring":
            both next ones; "full": everybody. Or a function of (rank, size, round) that returns to
            whom this rank sends and from whom it receives, as two dicts {rank: weight}: the weight
            that the sender's parameters have at the receiver. A rank keeps what it does not give
            away. Weights need not add up at the receiver (push-sum sees to it). Ranks are places in
            the process set.
        every: steps between two rounds.
        overlap: a round goes on during the steps up to the next one, and is then added to them.

    Ranks must begin with the same parameters (``broadcast_parameters``), and take the same steps.
    Parameters travel through the host's memory. Of codecs, ``BF16``, ``FP16``, ``Int8`` and
    ``Int4`` are for them: to other hosts goes what has changed since the last message.
    """

    def __init__(
        self, topology: str | Topology = "exp2", every: int = 1, overlap: bool = False
    ) -> None:
        chosen_topology(topology)
        if not isinstance(every, int) or every < 1:
            raise UsageError(f"Gossip(every={every!r}): a whole number from 1 is needed")
        self.topology, self.every, self.overlap = topology, every, overlap

    def attach(
        self,
        optimizer: torch.optim.Optimizer,
        reducer: GradientReducer,
        settings: OptimizerSettings,
    ) -> None:
        """Begins before the first step."""
        refuse_gradient_options(settings, "Gossip exchanges parameters")
        if settings.op != ReduceOp.AVERAGE:
            raise UsageError("Gossip averages parameters: no other op")
        if settings.is_compressed:
            refuse_unfit(settings.compression)
        super().attach(optimizer, reducer, settings)
        self._exact = GradientForms(settings.terms())
        self._process_set = settings.process_set
        self._neighbours = Neighbours(settings.process_set)
        self._steps = self._rounds = 0
        self._mixing: list[torch.Tensor] = []  # parameters whose round is under way
        self._flat = torch.empty(0)
        self._named: list[tuple[str, torch.Tensor]] = []  # what is mixed

    def set_weight(self, weight: float) -> NoReturn:
        """Cannot be."""
        raise UsageError("Gossip takes no set_weight(): ranks count as the topology says")

    def before_step(self) -> bool:
        """Looks for new parameters."""
        self._follow()
        return True

    def after_step(self) -> None:
        """Takes part in a round if it is time."""
        self._steps += 1
        if self._steps % self.every == 0 and self._process_set.size() != 1:
            self._end()
            self._begin()
            if not self.overlap:
                self._end()

    def flush(self) -> None:
        """Gives all ranks the mean."""
        self._follow()
        self._average()

    def state_dict(self) -> dict[str, Any]:
        """Where it is; a round that is under way is left out."""
        return {"steps": self._steps, "rounds": self._rounds} if self._steps else {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Goes on from there, and begins new links."""
        self._mixing = []
        self._neighbours.forget()
        self._steps, self._rounds = state["steps"], state["rounds"]

    def _follow(self) -> None:
        """Where parameters are others now, rounds begin anew, from the mean of those before."""
        named = sorted(self.reducer.named_parameters(), key=itemgetter(0))
        if self._named and [id(p) for _, p in named] != [id(p) for _, p in self._named]:
            self._average()
        self._named = named

    def _average(self) -> None:
        self._end()
        parameters, values = self._flattened()
        _add(parameters, self._neighbours.undivided(values) - values)
        self._neighbours.forget()
        start_each(self._named, lambda _: self._exact, None)()

    def _begin(self) -> None:
        send, receive = chosen_topology(self.topology)(*rank_in_set(self._process_set), self._rounds)
        self._mixing, values = self._flattened()
        self._neighbours.begin(self._rounds, send, receive, values, self.reducer.codec)
        self._rounds += 1

    def _end(self) -> None:
        mixing, self._mixing = self._mixing, []
        if mixing:
            _add(mixing, self._neighbours.end())

    def _flattened(self) -> tuple[list[torch.Tensor], torch.Tensor]:
        """The parameters, and their values one after the other in the host's memory."""
        parameters = [parameter.detach() for _, parameter in self._named]
        rows = [parameter.reshape(-1) for parameter in parameters]
        if self._flat.numel() != sum(map(len, rows)):
            self._flat = torch.cat(rows)
        return parameters, torch.cat(rows, out=self._flat).cpu()


def _add(parameters: list[torch.Tensor], changes: torch.Tensor) -> None:
    start = 0
    for parameter in parameters:
        change = changes[start : start + parameter.numel()]
        parameter.add_(change.view_as(parameter).to(parameter.device))
        start += parameter.numel()
