"""Gossip training: each rank steps locally and averages parameters with a few neighbors."""

from __future__ import annotations

import gc
import weakref
import zlib
from contextlib import suppress
from operator import itemgetter
from typing import Any, NoReturn

import torch

from hora import _core
from hora.core.ops import ReduceOp
from hora.errors import ShutDownError, UsageError, WaitTimeoutError
from hora.process_sets import ProcessSet, rank_in_set
from hora.torch.algorithms.delta_codec import check_delta_codec
from hora.torch.algorithms.neighbor_exchange import NeighborExchange
from hora.torch.algorithms.tensor_values import real_view
from hora.torch.algorithms.topologies import Topology, resolve_topology
from hora.torch.operations.allreduces import allreduce_
from hora.torch.operations.barriers import during_join_hooks
from hora.torch.operations.gather_scatter import allgather
from hora.torch.optimizer.optimizer_settings import OptimizerSettings
from hora.torch.optimizer.reducer.encoding import GradientEncoding
from hora.torch.optimizer.reducer.reducer import GradientReducer
from hora.torch.optimizer.reducer.weighted_average import start_each
from hora.torch.optimizer.strategy import Strategy, refuse_gradient_options, reject_synchronize

__all__ = ["Gossip"]

_JOIN_POLL_S = 0.001

_process_sets: list[ProcessSet] = []  # every set on which this process has attached a Gossip
_attached: weakref.WeakKeyDictionary[Gossip, None] = weakref.WeakKeyDictionary()  # an ordered set


class Gossip(Strategy):
    """Averages parameters with neighboring ranks, so that no operation waits for all ranks.

    Updates spread from round to round, so the ranks' parameters are similar but not identical. Call
    ``flush()`` to give all ranks the mean before evaluating or saving the model. Optimizer state
    such as momentum stays local.

    All ranks must start from the same parameters (``broadcast_parameters``), and take the same
    number of steps or call ``hvd.join()``. A rank that has joined keeps averaging, and the join
    ends like ``flush()``. Parameters are sent through host memory. With ``BF16``, ``FP16``,
    ``Int8`` or ``Int4``, messages to other hosts encode the change since the previous message.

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

    reducer: GradientReducer
    own = frozenset({"exchange"})

    def __init__(
        self, topology: str | Topology = "exp2", every: int = 1, overlap: bool = False
    ) -> None:
        resolve_topology(topology)
        if not isinstance(every, int) or every < 1:
            raise UsageError(f"Gossip(every={every!r}): expected a positive integer")
        self.topology = topology
        self.every = every
        self.overlap = overlap

    def _on_attach(self, settings: OptimizerSettings) -> None:
        """Validates the settings and initializes the state."""
        refuse_gradient_options(settings, "Gossip exchanges parameters")
        if settings.op != ReduceOp.AVERAGE:
            raise UsageError("Gossip averages parameters and requires op=Average")
        if settings.is_compressed:
            check_delta_codec(settings.compression)
        self._exact = GradientEncoding(settings.op_options())
        self._process_set = settings.process_set
        self._exchange = NeighborExchange(settings.process_set)
        self._steps = self._rounds = 0
        self._is_in_flight = False
        self._delta: torch.Tensor | None = None  # the result of the last round, if not yet applied
        self._is_mixing = False  # rounds since the last flush have left state in the exchange
        self._is_loaded = False  # the ranks have not yet agreed that the loaded state is valid
        self._flat = torch.empty(0)
        self._named: list[tuple[str, torch.Tensor]] = []  # the exchanged parameters, sorted by name
        _attached[self] = None
        if not any(each is settings.process_set for each in _process_sets):
            _process_sets.append(settings.process_set)

    def set_weight(self, weight: float) -> NoReturn:
        """Raises ``UsageError``, because the topology determines the weights."""
        raise UsageError("Gossip does not support set_weight(): the topology sets the weights")

    def on_synchronize(self) -> NoReturn:
        """Raises ``UsageError``, because gradients are never averaged."""
        reject_synchronize("Gossip")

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

    def undo_step(self) -> None:
        """Stops taking part in ``join()`` if a round has failed, until a state is loaded."""
        if self._is_in_flight:
            self._is_in_flight = False
            _attached.pop(self, None)

    def flush(self) -> None:
        """Sets the parameters of all ranks to their mean."""
        self._track_parameters()
        self._average()

    def state_dict(self) -> dict[str, Any]:
        """Returns the state, including the result of a round in flight, for which it waits."""
        if not self._steps:
            return {}
        self._wait_for_round()
        names = self.reducer.names_by_parameter
        state: dict[str, Any] = {"steps": self._steps, "rounds": self._rounds}
        state["names"] = [names[parameter] for _, parameter in self._named if parameter in names]
        state["is_mixing"] = self._is_mixing
        if self._is_mixing:
            state["exchange"] = self._exchange.state_dict() | {"delta": self._delta}
        return state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Drops a round in flight and loads ``state``."""
        self._reset_exchange()
        self._steps = state["steps"]
        self._rounds = state["rounds"]
        parameters = dict(zip(self.reducer.names, self.reducer.parameters, strict=True))
        self._named = [(name, parameters[name]) for name in state.get("names", [])]
        self._is_mixing = self._is_loaded = state.get("is_mixing", False)
        if "exchange" in state:
            self._exchange.load_state_dict(state["exchange"], self.reducer.codec)
            delta = state["exchange"]["delta"]
            self._delta = None if delta is None else delta.clone()
        _attached[self] = None

    def _trainable(self) -> list[tuple[str, torch.Tensor]]:
        self.reducer.assign_names()
        return sorted(self.replica_tensors(), key=itemgetter(0))

    def _track_parameters(self) -> None:
        """If the set of parameters has changed, averages the previous set over all ranks."""
        named = self._trainable()
        if self._is_loaded:
            self._is_loaded = False
            # Both ends of a channel need the same estimate, so all ranks keep their state or none.
            if not self._holds_on_all_ranks(self._exchange.is_own(self.reducer.codec)):
                self._reset_exchange()
        if self._named and [id(p) for _, p in named] != [id(p) for _, p in self._named]:
            self._average()
        self._named = named

    def _holds_on_all_ranks(self, condition: bool) -> bool:
        """Returns whether ``condition`` is true on all ranks and none has joined. Collective."""
        count = torch.tensor([condition], dtype=torch.int64, device="cpu")
        name = f"{self.reducer.prefix}gossip agreement"
        allreduce_(count, name=name, op=ReduceOp.SUM, process_set=self._process_set)
        return int(count) == self._process_set.size()

    def _average(self) -> None:
        self._finish_round()
        if self._holds_on_all_ranks(True):  # a rank that has joined keeps its end of the channels
            values = self._flatten()
            self._add(self._exchange.biased(values) - values)
            self._reset_exchange()
        named = [(f"{self.reducer.prefix}{name}", parameter) for name, parameter in self._named]
        start_each(named, lambda _: self._exact, None)()

    def _reset_exchange(self) -> None:
        self._exchange.reset()
        self._delta = None
        self._is_in_flight = self._is_mixing = self._is_loaded = False

    def _start_round(self) -> None:
        topology = resolve_topology(self.topology)
        codec = self.reducer.codec
        send, receive = topology(*rank_in_set(self._process_set), self._rounds)
        self._exchange.start(self._rounds, send, receive, self._flatten(), codec)
        self._rounds += 1
        self._is_in_flight = True
        # With the built-in topologies, the push-sum mass is always 1.
        self._is_mixing = self.overlap or codec is not None or callable(self.topology)

    def _wait_for_round(self) -> None:
        if self._is_in_flight:
            self._delta = self._exchange.finish()
            self._is_in_flight = False

    def _finish_round(self) -> None:
        self._wait_for_round()
        if self._delta is not None:
            self._add(self._delta)
            self._delta = None

    def _flatten(self) -> torch.Tensor:
        """Returns the concatenated values of the parameters in host memory."""
        rows = [real_view(parameter).reshape(-1) for _, parameter in self._named]
        if self._flat.numel() != sum(map(len, rows)):
            self._flat = torch.cat(rows)
        return torch.cat(rows, out=self._flat).cpu()

    def _add(self, deltas: torch.Tensor) -> None:
        """Adds a vector in the layout of ``_flatten`` to the parameters."""
        start = 0
        for values in (real_view(parameter) for _, parameter in self._named):
            values.add_(deltas[start : start + values.numel()].view_as(values).to(values.device))
            start += values.numel()

    def _begin_join(self) -> list[int]:
        """Prepares for rounds without steps, and returns the step and round counts."""
        if self._is_loaded:  # the other ranks cannot agree with a rank that has joined
            self._reset_exchange()
        self._named = self._named or self._trainable()
        return [self._steps, self._rounds]

    def _advance_while_joined(self) -> None:
        """Starts the next round if the previous one is complete. Does not block."""
        if not self._is_in_flight or self._exchange.is_done():
            self._finish_round()
            self._start_round()

    def _end_join(self, started: int, steps: int, rounds: int) -> None:
        """Completes the rounds that any rank has ``started``, averages, and adopts the counts."""
        while self._rounds < started:
            self._finish_round()
            self._start_round()
        self._average()
        self._steps = steps
        self._rounds = rounds


def _gossip_during_join(set_id: int, join: _core.Handle) -> None:
    """Keeps running rounds until all ranks have joined, because neighbors wait for this rank."""
    process_set = next((each for each in _process_sets if each.process_set_id == set_id), None)
    if process_set is None or process_set.size() == 1:
        return
    if _attached:
        gc.collect()  # an optimizer that the script has dropped must not change the parameters
    by_name = {
        zlib.crc32(each.reducer.prefix.encode()): each
        for each in _attached
        if each._process_set.process_set_id == set_id and each.reducer.prefix
    }
    counts = {name: each._begin_join() for name, each in by_name.items()}
    while not join.completed():
        for name, each in list(by_name.items()):
            try:
                each._advance_while_joined()
            except ShutDownError:  # of an earlier group; otherwise the join fails too
                by_name.pop(name).undo_step()
        with suppress(WaitTimeoutError):
            join.wait(_JOIN_POLL_S)
    join.wait()
    rows = [[name, each._rounds, *counts[name]] for name, each in by_name.items()]
    local = torch.tensor(rows, dtype=torch.int64, device="cpu").reshape(-1, 4)
    gathered = allgather(local, name="Gossip.join()", process_set=process_set)
    for name in sorted(by_name):
        found = gathered[gathered[:, 0] == name]
        if len(found) == process_set.size():  # otherwise some ranks have released this optimizer
            by_name[name]._end_join(*found[:, 1:].amax(0).tolist())


during_join_hooks.append(_gossip_during_join)
