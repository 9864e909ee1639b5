"""Push-sum averaging with neighboring ranks over point-to-point messages."""

from __future__ import annotations

import math
import os
from collections.abc import Mapping
from typing import Any, NamedTuple

import torch

from hora import _core
from hora.codecs import Codec
from hora.config.env_vars import get_seconds
from hora.core.ops import SequenceCounter
from hora.errors import MismatchError, StallError, WaitTimeoutError
from hora.process_sets import ProcessSet, id_of, is_on_this_host, rank_in_set
from hora.torch.algorithms.delta_codec import DeltaCodec

# Gives each optimizer a message tag. All ranks make their first exchanges in the same order.
_tags = SequenceCounter("neighbor tags")


class _Incoming(NamedTuple):
    source: int  # relative to the process set, like all ranks in this module
    weight: float
    header: torch.Tensor  # the sender's round, edge weight and mass
    message: torch.Tensor
    handles: list[_core.Handle]


class NeighborExchange:
    """Averages this rank's flattened parameters with those of its neighbors, one round at a time.

    Push-sum preserves the global mean when a rank sends more weight than it receives. Each rank
    mixes a scalar mass in the same way as its vector, and its parameters are the vector divided by
    the mass. Local updates are added to the undivided vector, so the mass does not scale them.
    """

    def __init__(self, process_set: ProcessSet) -> None:
        self._process_set = process_set
        self._tag = self._reset_count = -1
        self._total = torch.empty(0)  # reused, because allocation is slow
        self.reset()

    def reset(self) -> None:
        """Resets the state. All ranks must have the same parameters."""
        self._senders: dict[int, DeltaCodec] = {}
        self._receivers: dict[int, DeltaCodec] = {}
        self._position: list[int] = []  # rank and size in the last round
        self._mass = 1.0
        self._average: torch.Tensor | None = None  # last round's average; None if the mass is 1

    def state_dict(self) -> dict[str, Any]:
        """Returns this rank's state between two rounds."""
        channels = [
            [[peer, each.state_dict()] for peer, each in channels.items() if each.codec is not None]
            for channels in (self._senders, self._receivers)
        ]
        state = {"mass": self._mass, "average": self._average, "channels": channels}
        return state | {"position": self._position}

    def load_state_dict(self, state: dict[str, Any], codec: Codec | None) -> None:
        """Loads a ``state_dict``. It is valid only if ``is_own`` holds on all ranks."""
        self.reset()
        self._position = list(state["position"])
        self._mass = state["mass"]
        self._average = None if state["average"] is None else state["average"].cpu()
        for channels, saved in zip(
            (self._senders, self._receivers), state["channels"], strict=True
        ):
            for peer, channel in saved:
                channels[peer] = DeltaCodec(codec)
                channels[peer].load_state_dict(channel)

    def is_own(self, codec: Codec | None) -> bool:
        """Returns whether the state comes from a rank in this position, with the same codecs."""
        if self._position != list(rank_in_set(self._process_set)):
            return False
        channels = [*self._senders.items(), *self._receivers.items()]
        return all(each.codec == self._codec_for(codec, peer) for peer, each in channels)

    def is_done(self) -> bool:
        """Returns whether ``finish`` would not block."""
        received = (handle for incoming in self._incoming for handle in incoming.handles)
        return all(handle.done() for handle in [*received, *(each for _, each in self._outgoing)])

    def biased(self, values: torch.Tensor) -> torch.Tensor:
        """Returns the push-sum vector, not yet divided by the mass, for these parameters."""
        if self._average is None:
            return values
        return values.add(self._average, alpha=self._mass - 1).to(values.dtype)

    def start(
        self,
        number: int,
        send: Mapping[int, float],
        receive: Mapping[int, float],
        values: torch.Tensor,
        codec: Codec | None = None,
    ) -> None:
        """Starts round ``number``. ``values`` must not change until ``finish`` returns.

        ``codec`` applies to messages to other hosts. A channel keeps the codec it started with.
        """
        set_id = id_of(self._process_set)
        if self._reset_count != _tags.reset_count:
            self._tag = _tags.next(set_id)
            self._reset_count = _tags.reset_count
        self._round, self._values, self._sent = number, values, self.biased(values)
        self._position = list(rank_in_set(self._process_set))
        self._estimates = []
        self._outgoing = []
        for to, weight in send.items():
            header = torch.tensor([number, weight, self._mass], dtype=torch.float64, device="cpu")
            channel = self._senders.setdefault(to, DeltaCodec(self._codec_for(codec, to)))
            message = channel.encode(self._sent)
            for tensor in (header, message):
                self._outgoing.append((to, _core.send(tensor, to, self._tag, set_id)))
            self._estimates.append((weight, channel.apply(message)))
        self._incoming = []
        for source, weight in receive.items():
            header = torch.empty(3, dtype=torch.float64, device="cpu")
            channel = self._receivers.setdefault(source, DeltaCodec(self._codec_for(codec, source)))
            tensors = header, channel.buffer_for(values)
            handles = [_core.receive(tensor, source, self._tag, set_id) for tensor in tensors]
            self._incoming.append(_Incoming(source, weight, *tensors, handles))

    def finish(self) -> torch.Tensor:
        """Blocks until the round is complete and returns the delta to add to the parameters."""
        dtype = torch.promote_types(self._values.dtype, torch.float32)
        if self._total.shape != self._sent.shape or self._total.dtype != dtype:
            self._total = torch.empty_like(self._sent, dtype=dtype)
        # Subtract the estimates that the receivers add, so that quantization preserves the sum.
        exact = [weight for weight, estimate in self._estimates if estimate is self._sent]
        total = torch.mul(self._sent, 1 - sum(exact), out=self._total)
        for weight, estimate in self._estimates:
            if estimate is not self._sent:
                total.sub_(estimate, alpha=weight)
        mass = self._mass * (1 - sum(weight for weight, _ in self._estimates))
        for source, weight, header, message, handles in self._incoming:
            for handle in handles:
                self._wait(handle, source, "to send")
            number, sent_weight, sender_mass = header.tolist()
            if number != self._round or not math.isclose(weight, sent_weight):
                ranks = self._process_set.ranks
                raise MismatchError(
                    f"ranks disagree about gossip: rank {ranks[source]} is in round {number:g} and "
                    f"sends with the weight {sent_weight:g}, but rank {_core.topology().rank} is "
                    f"in round {self._round} and expects {weight:g}. Give all ranks the same "
                    "topology and the same number of steps"
                )
            total.add_(self._receivers[source].apply(message), alpha=weight)
            mass += weight * sender_mass
        for to, handle in self._outgoing:
            self._wait(handle, to, "to receive")
        if math.isclose(mass, 1):
            self._mass = 1.0
            self._average = None
            return total.sub_(self._values)
        self._mass = mass
        self._average = total / mass
        return self._average - self._values

    def _codec_for(self, codec: Codec | None, peer: int) -> Codec | None:
        """Returns the codec for messages to a rank; None within a host unless ``inside_hosts``."""
        is_local = is_on_this_host(self._process_set.ranks[peer])
        return None if codec is None or (is_local and not codec.inside_hosts) else codec

    def _wait(self, handle: _core.Handle, peer: int, action: str) -> None:
        timeout_s = get_seconds("HORA_STALL_ABORT_SECONDS", os.environ)
        try:
            handle.wait(timeout_s or None)
        except WaitTimeoutError:
            rank = self._process_set.ranks[peer]
            raise StallError(
                f"gossip: timed out after {timeout_s:g} s waiting for rank {rank} {action}"
            ) from None
