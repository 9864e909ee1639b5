"""What only one rank knows: its copy on the next host, and who takes it up in the next group."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch

from hora import runtime
from hora.torch.objects import allgather_object
from hora.torch.operations.gather_scatter import alltoall
from hora.torch.serialization import decode, encode, fill

__all__ = ["inherited", "mirrored", "of_this_rank"]

_NOTHING = torch.empty(0, dtype=torch.uint8, device="cpu")


def mirrored(own: Mapping[str, Any]) -> dict[str, Any]:
    """Sends this rank's state to the next host; returns what it keeps of others. Collective."""
    local_ranks = allgather_object(runtime.local_rank(), "hora.mirror.hosts", allow_pickle=False)
    keeper = keeper_of(runtime.rank(), local_ranks)
    sent = {} if keeper is None else {keeper: _packed(own)}
    return {"rank": runtime.rank(), "of": _exchanged(sent)}


def inherited(kept: Mapping[str, Any] | None) -> dict[str, Any]:
    """Gives the states of ranks that are gone to those that have none. Collective.

    ``kept`` is what ``mirrored`` gave at the commit from which all go on; None: this rank was not
    there. Returns the state that this rank takes up, if it gets one.
    """
    mine = kept and [kept["rank"], list(kept["of"])]
    found = allgather_object(mine, "hora.mirror.kept", allow_pickle=False)
    gone = {rank for one in found if one for rank in one[1]} - {one[0] for one in found if one}
    heirs = zip((rank for rank, one in enumerate(found) if not one), sorted(gone), strict=False)
    got = _exchanged(
        {heir: kept["of"][rank] for heir, rank in heirs if kept and rank in kept["of"]}
    )
    return _unpacked(*got.values()) if got else {}


def of_this_rank(own: dict[str, Any], rank_before: int) -> dict[str, Any]:
    """The state that had this rank's number, if each number has one; else ``own``. Collective.

    Who joins gets the last number, so others move up. But samples and neighbours go by the number.
    """
    before = allgather_object(rank_before, "hora.mirror.ranks", allow_pickle=False)
    ranks = list(range(runtime.size()))
    if before == ranks or sorted(before) != ranks:
        return own
    return _unpacked(*_exchanged({rank_before: _packed(own)}).values())


def keeper_of(rank: int, local_ranks: list[int]) -> int | None:
    """A rank of the next host, whose ranks take turns; None where there is only one host."""
    firsts = [one for one, local in enumerate(local_ranks) if local == 0]
    if len(firsts) == 1:
        return None
    begin = next((first for first in firsts if first > rank), 0)
    end = next((first for first in firsts if first > begin), len(local_ranks))
    return begin + local_ranks[rank] % (end - begin)


def _exchanged(sent: Mapping[int, torch.Tensor]) -> dict[int, torch.Tensor]:
    """Bytes by the rank that gets them; the result: by the rank that has sent them."""
    parts = [sent.get(rank, _NOTHING) for rank in range(runtime.size())]
    come, sizes = alltoall(torch.cat(parts), [len(part) for part in parts], "hora.mirror.states")
    return {rank: part for rank, part in enumerate(torch.split(come, sizes.tolist())) if len(part)}


def _packed(state: Mapping[str, Any]) -> torch.Tensor:
    """The length of a text, the text, and the tensors that it names."""
    text, tensors = encode(state, "the state to mirror")
    head = torch.frombuffer(bytearray(len(text).to_bytes(8, "little") + text), dtype=torch.uint8)
    return torch.cat([head, *(_bytes_of(one.detach().cpu().contiguous()) for one in tensors)])


def _unpacked(packed: torch.Tensor) -> dict[str, Any]:
    end = 8 + int.from_bytes(packed[:8].tolist(), "little")
    data, specs = decode(bytes(packed[8:end].tolist()))
    tensors = [spec.allocate() for spec in specs]
    for tensor in tensors:
        _bytes_of(tensor).copy_(packed[end : end + tensor.nbytes])
        end += tensor.nbytes
    return dict(fill(data, tensors))


def _bytes_of(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.as_strided([tensor.numel()], [1]).view(torch.uint8)
