"""Transfer of the ranks' states: to the next host, to the checkpoint writer and to new owners.

Most of a state is equal on all ranks, so only the difference is sent and stored. Any complete state
of the same commit supplies the rest. All states here are plain data.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Set
from typing import Any

import torch

from hora import _core, runtime
from hora.torch.objects import allgather_object, broadcast_plain
from hora.torch.operations.allreduces import Min, allreduce_
from hora.torch.operations.gather_scatter import alltoall
from hora.torch.operations.tensors import dense
from hora.torch.serialization import pack, unpack

_EMPTY = torch.empty(0, dtype=torch.uint8, device="cpu")
_COMMON = "\0hora: equal on all ranks"  # no user string starts like this


def difference(state: Any, root: int = 0) -> Any:
    """Returns the state with a placeholder for each part that is equal on all ranks. Collective.

    A rank that has no state passes None; rank ``root`` must have one.
    """
    digests: dict[str, str] = {}
    _digest(state, "", digests)
    expected = broadcast_plain(lambda: digests, root, "digests", "hora.elastic.parts")
    matches = [state is None or digests.get(path) == item for path, item in expected.items()]
    flags = torch.tensor(matches, dtype=torch.uint8, device="cpu")
    allreduce_(flags, op=Min, name="hora.elastic.common")
    common = {path for path, flag in zip(expected, flags.tolist(), strict=True) if flag}
    return None if state is None else without_paths(state, common)


def equal_paths(state: Any, other: Any) -> list[str]:
    """Returns the paths of the containers and tensors that are equal in two states."""
    first: dict[str, str] = {}
    second: dict[str, str] = {}
    _digest(state, "", first)
    _digest(other, "", second)
    return [path for path, digest in first.items() if second.get(path) == digest]


def without_paths(node: Any, paths: Set[str], path: str = "") -> Any:
    """Returns a state with a placeholder at each of the ``equal_paths``. See ``complete``."""
    if path in paths:
        return _COMMON
    if isinstance(node, dict):
        return {key: without_paths(item, paths, f"{path}/{key!r}") for key, item in node.items()}
    if isinstance(node, (list, tuple)):
        return type(node)(without_paths(item, paths, f"{path}/{i}") for i, item in enumerate(node))
    return node


def changes_since(state: Any, earlier: Any) -> Any:
    """Returns a state with a placeholder for each part that is as in ``earlier``."""
    if digest_of(state) == digest_of(earlier):
        return _COMMON
    if isinstance(state, dict) and isinstance(earlier, dict):
        return {
            key: changes_since(item, earlier[key]) if key in earlier else item
            for key, item in state.items()
        }
    if isinstance(state, (list, tuple)) and isinstance(earlier, (list, tuple)):
        return type(state)([*map(changes_since, state, earlier), *state[len(earlier) :]])
    return state


def complete(part: Any, other: Any) -> Any:
    """Returns the state of which ``part`` is the ``difference``. ``other`` is a complete state."""
    if isinstance(part, str) and part == _COMMON:
        return other
    if isinstance(part, dict) and isinstance(other, dict):
        return {key: complete(item, other.get(key)) for key, item in part.items()}
    if isinstance(part, (list, tuple)) and isinstance(other, (list, tuple)):
        return type(part)([*map(complete, part, other), *part[len(other) :]])
    return part


def digest_of(state: Any) -> str:
    """Returns a digest of plain data."""
    return _digest(state, "", {})


def _digest(node: Any, path: str, found: dict[str, str]) -> str:
    """Returns a digest of ``node``, and records those of all containers and tensors by path."""
    if isinstance(node, torch.Tensor):
        text = repr((node.dtype, node.shape, _core.checksum([dense(node).cpu()])))
    elif isinstance(node, (dict, list, tuple)):
        items = node.items() if isinstance(node, dict) else enumerate(node)
        children = [(key, _digest(item, f"{path}/{key!r}", found)) for key, item in items]
        text = repr((type(node), children))
    else:
        return repr(node)
    found[path] = hashlib.blake2b(text.encode(), digest_size=8).hexdigest()
    return found[path]


def replicate_state(state: Any) -> dict[int, Any]:
    """Sends this rank's difference to the next host; returns those received by rank. Collective."""
    local_ranks = allgather_object(
        _core.topology().local_rank, "hora.elastic.hosts", allow_pickle=False
    )
    target = replica_rank(runtime.rank(), local_ranks)
    return {} if target is None else exchange({target: difference(state)})


def gather_states(state: Any) -> dict[int, Any]:
    """Returns the other ranks' differences on rank 0, and an empty dict elsewhere. Collective."""
    if runtime.size() == 1:
        return {}
    part = difference(state)
    return exchange({0: part} if runtime.rank() else {})


def replica_rank(rank: int, local_ranks: list[int]) -> int | None:
    """Returns the rank on the next host that stores a rank's replica; None on a single host."""
    host_starts = [other for other, local in enumerate(local_ranks) if local == 0]
    if len(host_starts) == 1:
        return None
    begin = next((first for first in host_starts if first > rank), 0)
    end = next((first for first in host_starts if first > begin), len(local_ranks))
    return begin + local_ranks[rank] % (end - begin)


def exchange(sent: Mapping[int, Any]) -> dict[int, Any]:
    """Sends plain data by destination rank, and returns the data received by source. Collective."""
    ranks = range(runtime.size())
    parts = [pack(sent[rank], "the state") if rank in sent else _EMPTY for rank in ranks]
    data, sizes = alltoall(torch.cat(parts), [len(part) for part in parts], "hora.elastic.states")
    received = enumerate(torch.split(data, sizes.tolist()))
    return {rank: unpack(part) for rank, part in received if len(part)}
