"""Replication of rank-local state to the next host, and its adoption after a failure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch

from hora import runtime
from hora.torch.objects import allgather_object
from hora.torch.operations.gather_scatter import alltoall
from hora.torch.serialization import decode, encode, fill

_EMPTY = torch.empty(0, dtype=torch.uint8, device="cpu")


def replicate_state(own: Mapping[str, Any]) -> dict[str, Any]:
    """Sends this rank's state to the next host and returns the replicas received. Collective."""
    local_ranks = allgather_object(runtime.local_rank(), "hora.mirror.hosts", allow_pickle=False)
    target = replica_rank(runtime.rank(), local_ranks)
    sent = {} if target is None else {target: _pack(own)}
    return {"rank": runtime.rank(), "of": _exchange(sent)}


def adopt_replicas(replicas: Mapping[str, Any] | None) -> dict[str, Any]:
    """Assigns the replicas of lost ranks to ranks that have no state. Collective.

    ``replicas`` is the result of ``replicate_state`` at the commit being resumed, or None if this
    rank did not take part in that commit. Returns the adopted state, or an empty dict.
    """
    held = replicas["of"] if replicas else {}
    local = replicas and [replicas["rank"], list(held)]
    reports = allgather_object(local, "hora.mirror.kept", allow_pickle=False)
    survivors = {report[0] for report in reports if report}
    lost = {rank for report in reports if report for rank in report[1]} - survivors
    new_ranks = [rank for rank, report in enumerate(reports) if not report]
    adoptions = zip(new_ranks, sorted(lost), strict=False)
    received = _exchange({adopter: held[rank] for adopter, rank in adoptions if rank in held})
    return _unpack(*received.values()) if received else {}


def match_state_to_rank(own: dict[str, Any], rank_before: int) -> dict[str, Any]:
    """Returns the state that belonged to this rank number in the previous group. Collective.

    New processes get the highest ranks and the others shift down, but data shards and neighbors
    depend on the rank number. Returns ``own`` if the state of any rank number is missing.
    """
    before = allgather_object(rank_before, "hora.mirror.ranks", allow_pickle=False)
    ranks = list(range(runtime.size()))
    if before == ranks or sorted(before) != ranks:
        return own
    return _unpack(*_exchange({rank_before: _pack(own)}).values())


def replica_rank(rank: int, local_ranks: list[int]) -> int | None:
    """Returns the rank on the next host that stores a rank's replica; None on a single host."""
    host_starts = [other for other, local in enumerate(local_ranks) if local == 0]
    if len(host_starts) == 1:
        return None
    begin = next((first for first in host_starts if first > rank), 0)
    end = next((first for first in host_starts if first > begin), len(local_ranks))
    return begin + local_ranks[rank] % (end - begin)


def _exchange(sent: Mapping[int, torch.Tensor]) -> dict[int, torch.Tensor]:
    """Sends byte tensors by destination rank and returns those received by source rank."""
    parts = [sent.get(rank, _EMPTY) for rank in range(runtime.size())]
    data, sizes = alltoall(torch.cat(parts), [len(part) for part in parts], "hora.mirror.states")
    return {rank: part for rank, part in enumerate(torch.split(data, sizes.tolist())) if len(part)}


def _pack(state: Mapping[str, Any]) -> torch.Tensor:
    """Serializes a state as the length of its structure, the structure, and the tensors."""
    structure, tensors = encode(state, "the state to replicate")
    prefix = bytearray(len(structure).to_bytes(8, "little") + structure)
    contents = [_bytes_of(tensor.detach().cpu().contiguous()) for tensor in tensors]
    return torch.cat([torch.frombuffer(prefix, dtype=torch.uint8), *contents])


def _unpack(packed: torch.Tensor) -> dict[str, Any]:
    end = 8 + int.from_bytes(packed[:8].tolist(), "little")
    data, specs = decode(bytes(packed[8:end].tolist()))
    tensors = [spec.allocate() for spec in specs]
    for tensor in tensors:
        _bytes_of(tensor).copy_(packed[end : end + tensor.nbytes])
        end += tensor.nbytes
    return dict(fill(data, tensors))


def _bytes_of(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.as_strided([tensor.numel()], [1]).view(torch.uint8)
