"""Gossip topologies: the peers and weights of each round."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from functools import partial

from hora.errors import UsageError

# A function (rank in the set, size, round) -> (send, receive). Both results map a peer to the
# weight that the receiver gives to the sender's parameters. A rank's own weight is 1 minus its send
# weights.
Topology = Callable[[int, int, int], tuple[Mapping[int, float], Mapping[int, float]]]


def _by_distance(
    distances: Callable[[int, int], Collection[int]], rank: int, size: int, round_index: int
) -> tuple[dict[int, float], dict[int, float]]:
    """A topology that sends to the ranks at these ring distances, with uniform weights."""
    steps = {distance % size for distance in distances(size, round_index)} - {0}
    weight = 1 / (len(steps) + 1)
    send = {(rank + step) % size: weight for step in sorted(steps)}
    return send, {(rank - step) % size: weight for step in sorted(steps)}


_DISTANCES: dict[str, Callable[[int, int], Collection[int]]] = {
    "ring": lambda size, round_index: (1, -1),
    "exp2": lambda size, round_index: [1 << power for power in range((size - 1).bit_length())],
    "one-peer exp2": lambda size, round_index: [1 << round_index % max(1, (size - 1).bit_length())],
    "full": lambda size, round_index: range(1, size),
}


def resolve_topology(topology: str | Topology) -> Topology:
    """Returns the topology with this name, or the argument itself if it is a function."""
    if callable(topology):
        return topology
    if topology not in _DISTANCES:
        names = ", ".join(map(repr, _DISTANCES))
        raise UsageError(
            f"Gossip(topology={topology!r}): expected one of {names}, or a function of (rank, "
            "size, round) that returns two {rank: weight} dicts: the ranks to send to and "
            "to receive from"
        )
    return partial(_by_distance, _DISTANCES[topology])
