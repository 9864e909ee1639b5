"""Exchanges between a rank and some others, with messages: nobody else waits."""

from __future__ import annotations

import math
import os
from collections.abc import Mapping
from typing import NamedTuple

import torch

from hora import _core
from hora.codecs import Codec
from hora.config.env_vars import seconds_of
from hora.errors import MismatchError, StallError, WaitTimeoutError
from hora.ops import SequenceCounter
from hora.process_sets import ProcessSet, id_of
from hora.torch.algorithms.delta_codec import Link

__all__ = ["Neighbours"]

# Tells the messages of optimizers apart; ranks first exchange in the same order.
_tags = SequenceCounter()


class _Incoming(NamedTuple):
    source: int  # a place in the set, as everywhere here
    weight: float
    head: torch.Tensor  # the round, the weight as its sender knows it, and the sender's share
    message: torch.Tensor
    handles: list[_core.Handle]


class Neighbours:
    """Averages this rank's parameters, as one vector, with those of some others; round by round.

    The mean over all ranks stays right if a rank gives away more than it gets (push-sum): a share
    goes the same way as the vectors, which are divided by it. So what a rank learns counts in full,
    and not by its share, it is added before the vector is on its way again.
    """

    def __init__(self, process_set: ProcessSet) -> None:
        self._process_set = process_set
        self._tag = self._group = -1
        self._total = torch.empty(0)  # kept for the next round: new memory takes longer
        self.forget()

    def forget(self) -> None:
        """All ranks have the same parameters."""
        self._ways_out: dict[int, Link] = {}
        self._ways_in: dict[int, Link] = {}
        self._share = 1.0
        self._average: torch.Tensor | None = None  # of the last round, unless the share is 1

    def undivided(self, values: torch.Tensor) -> torch.Tensor:
        """The vector of which the mean over all ranks is theirs, from this rank's parameters."""
        if self._average is None:
            return values
        return values.add(self._average, alpha=self._share - 1).to(values.dtype)

    def begin(
        self,
        number: int,
        send: Mapping[int, float],
        receive: Mapping[int, float],
        values: torch.Tensor,
        codec: Codec | None = None,
    ) -> None:
        """Starts round ``number``; ``values`` stay as they are until its end.

        ``codec`` is for messages to other hosts; those of a link go on as they have begun.
        """
        group = id_of(self._process_set)
        if self._group != _tags.reset_count:
            self._tag, self._group = _tags.next(group), _tags.reset_count
        self._number, self._values, self._sent = number, values, self.undivided(values)
        self._given = []
        self._outgoing = []
        for to, weight in send.items():
            head = torch.tensor([number, weight, self._share], dtype=torch.float64, device="cpu")
            link = self._ways_out.setdefault(to, Link(self._between_hosts(codec, to)))
            message = link.message(self._sent)
            for tensor in (head, message):
                self._outgoing.append((to, _core.send(tensor, to, self._tag, group)))
            self._given.append((weight, link.take(message)))
        self._incoming = []
        for source, weight in receive.items():
            head = torch.empty(3, dtype=torch.float64, device="cpu")
            link = self._ways_in.setdefault(source, Link(self._between_hosts(codec, source)))
            tensors = head, link.room(values)
            handles = [_core.receive(tensor, source, self._tag, group) for tensor in tensors]
            self._incoming.append(_Incoming(source, weight, *tensors, handles))

    def end(self) -> torch.Tensor:
        """Blocks until the round is over; returns what is to be added to the parameters."""
        dtype = torch.promote_types(self._values.dtype, torch.float32)
        if self._total.shape != self._sent.shape or self._total.dtype != dtype:
            self._total = torch.empty_like(self._sent, dtype=dtype)
        # What a rank gives away is what the others know of its vector, so that nothing is lost.
        exact = [weight for weight, known in self._given if known is self._sent]
        total = torch.mul(self._sent, 1 - sum(exact), out=self._total)
        for weight, known in self._given:
            if known is not self._sent:
                total.sub_(known, alpha=weight)
        share = self._share * (1 - sum(weight for weight, _ in self._given))
        for source, weight, head, message, handles in self._incoming:
            for handle in handles:
                self._wait(handle, source, "has sent nothing")
            number, their_weight, their_share = head.tolist()
            if number != self._number or not math.isclose(weight, their_weight):
                ranks = self._process_set.ranks
                raise MismatchError(
                    f"ranks disagree about gossip: rank {ranks[source]} is in round {number:g} and "
                    f"sends with the weight {their_weight:g}, but rank {_core.topology().rank} is "
                    f"in round {self._number} and expects {weight:g}. Give all ranks the same "
                    "topology, and let them take the same steps"
                )
            total.add_(self._ways_in[source].take(message), alpha=weight)
            share += weight * their_share
        for to, handle in self._outgoing:
            self._wait(handle, to, "has taken nothing")
        if math.isclose(share, 1):
            self._share, self._average = 1.0, None
            return total.sub_(self._values)
        self._share, self._average = share, total / share
        return self._average - self._values

    def _between_hosts(self, codec: Codec | None, other: int) -> Codec | None:
        """The codec, unless the other rank is on this host, and it is not for that."""
        place = _core.topology()  # ranks are numbered host by host
        first = place.rank - place.local_rank
        is_here = first <= self._process_set.ranks[other] < first + place.local_size
        return None if codec is None or (is_here and not codec.inside_hosts) else codec

    def _wait(self, handle: _core.Handle, other: int, problem: str) -> None:
        patience = seconds_of("HORA_STALL_ABORT_SECONDS", os.environ)
        try:
            handle.wait(patience or None)
        except WaitTimeoutError:
            rank = self._process_set.ranks[other]
            raise StallError(f"gossip: rank {rank} {problem} for {patience:g} s") from None
