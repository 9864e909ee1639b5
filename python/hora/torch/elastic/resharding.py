"""Redistributes the ``DTensor`` shards of a checkpoint over other device meshes.

The functions work on encoded states (see ``value_encoding``), and do not communicate.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch

from hora.errors import UsageError
from hora.torch.elastic.distributed.fsdp import Layout
from hora.torch.elastic.state.value_encoding import TAG

_MESH = re.compile(r"([][\d, ]*\])\s*(.*)")  # the ranks as nested lists, and the dimensions' names


class _Mesh(NamedTuple):
    ranks: torch.Tensor
    names: str


def needs_resharding(state: Any, layouts: Sequence[Layout]) -> bool:
    """Returns whether an encoded state has a shard on a mesh that none of ``layouts`` uses."""
    meshes = {layout.mesh for layout in layouts}
    return any(_layout_of(node).mesh not in meshes for _, node in _shards_by_path(state))


def has_encoded_shards(state: Any) -> bool:
    """Returns whether an encoded state has a shard."""
    return any(True for _ in _shards_by_path(state))


def reshard(states: Mapping[int, Any], layouts: Sequence[Layout], size: int) -> dict[int, Any]:
    """Returns a state for each of ``size`` ranks, given the states of all previous ranks.

    ``layouts`` are those of the model's parameters; if there are none, the tensors become plain
    ones. Apart from its shards, a rank gets the state of its own number, or else that of rank 0.

    Raises ``UsageError`` if a tensor cannot be redistributed.
    """
    nodes = {rank: dict(_shards_by_path(state)) for rank, state in states.items()}
    shards: dict[str, list[Any]] = {}
    for path in dict.fromkeys(path for found in nodes.values() for path in found):
        try:
            pieces = {rank: found[path] for rank, found in nodes.items() if path in found}
            whole = _assemble(pieces, len(states))
            shards[path] = _split(whole, pieces[0], layouts, size)
        except UsageError as error:
            raise UsageError(
                f"keep_in: cannot redistribute the state{path} from {len(states)} to {size} ranks: "
                f"{error}. Restart with the ranks and the device mesh of the checkpoint"
            ) from None
    return {
        rank: _replace(states.get(rank, states[0]), "", lambda path, to=rank: shards[path][to])
        for rank in range(size)
    }


def _assemble(pieces: Mapping[int, Any], size: int) -> torch.Tensor:
    """Returns the whole tensor of the shards of all ``size`` ranks."""
    layouts = [_layout_of(node) for node in pieces.values()]
    layout = layouts[0]
    if layouts != [layout] * size or _parse(layout.mesh).ranks.numel() != size:
        raise UsageError(f"its device mesh {layout.mesh} has only some of the ranks")
    whole: torch.Tensor = pieces[0]["parts"][0].new_empty(layout.shape, device="cpu")
    for rank in sorted(pieces, reverse=True):  # rank 0 supplies the replicated elements
        local = pieces[rank]["parts"][0]
        indices = _indices(layout, rank)
        if list(local.shape) != list(map(len, indices)):
            raise UsageError(f"the shard of rank {rank} does not match its placements")
        whole[_selection(indices)] = local.cpu()
    return whole


def _split(whole: torch.Tensor, stored: Any, layouts: Sequence[Layout], size: int) -> list[Any]:
    """Returns the encoded shard of each rank."""
    local, *_, stride = stored["parts"]
    if not layouts:
        return [whole] * size
    layout = _new_layout(_layout_of(stored), layouts)
    if _parse(layout.mesh).ranks.numel() != size:
        raise UsageError(f"the device mesh {layout.mesh} has only some of the ranks")
    parts = (whole[_selection(_indices(layout, rank))].to(local.device) for rank in range(size))
    return [{TAG: "DTensor", "parts": [part, *layout, stride]} for part in parts]


def _new_layout(old: Layout, layouts: Sequence[Layout]) -> Layout:
    """Returns the layout of the parameters that a stored tensor corresponds to."""

    def kinds(layout: Layout) -> list[Any]:  # a split factor depends on the size of the mesh
        return [(name, fields.get("dim")) for name, fields in layout.placements]

    same_shape = [item for item in layouts if item.shape == old.shape]
    similar = [item for item in same_shape if kinds(item) == kinds(old)]
    # A tensor such as a factor of Adafactor has no parameter's shape, and keeps its placements.
    meshes = {item.mesh for item in layouts if len(item.placements) == len(old.placements)}
    candidates = similar or same_shape or [old._replace(mesh=mesh) for mesh in meshes]
    named = [item for item in candidates if _parse(item.mesh).names == _parse(old.mesh).names]
    if len(named or candidates) != 1:
        raise UsageError("the model has no single device mesh and placement for its shape")
    return (named or candidates)[0]


def _indices(layout: Layout, rank: int) -> list[torch.Tensor]:
    """Returns the positions of a rank's shard in the whole tensor, for each dimension."""
    ranks = _parse(layout.mesh).ranks
    coordinates = (ranks == rank).nonzero()[0].tolist()
    indices = [torch.arange(length, device="cpu") for length in layout.shape]
    for (name, fields), index, count in zip(
        layout.placements, coordinates, ranks.shape, strict=True
    ):
        if name == "Replicate":
            continue
        if name not in ("Shard", "_StridedShard"):
            raise UsageError(f"its placement is {name}")
        positions = indices[fields["dim"]]
        factor = fields.get("split_factor", 1)
        if factor > 1 and len(positions) % (factor * count):
            raise UsageError("two dimensions of the mesh split one of its dimensions unevenly")
        length = -(-len(positions) // (factor * count))  # as in torch.chunk
        rows = positions.view(factor, len(positions) // factor)
        indices[fields["dim"]] = rows[:, index * length : (index + 1) * length].flatten()
    return indices


def _selection(indices: Sequence[torch.Tensor]) -> tuple[Any, ...]:
    """Returns the index of all combinations of the positions. Slices are faster where they fit."""
    if all(not len(item) or item[-1] - item[0] + 1 == len(item) for item in indices):
        return tuple(slice(int(i[0]), int(i[-1]) + 1) if len(i) else slice(0) for i in indices)
    return torch.meshgrid(*indices, indexing="ij")


def _parse(mesh: str) -> _Mesh:
    match = _MESH.fullmatch(mesh)
    assert match
    return _Mesh(torch.tensor(json.loads(match[1]), device="cpu"), match[2])


def _layout_of(node: Mapping[str, Any]) -> Layout:
    return Layout(*node["parts"][1:4])


def _is_shard(node: Any) -> bool:
    return isinstance(node, dict) and node.get(TAG) == "DTensor"


def _shards_by_path(node: Any, path: str = "") -> Iterator[tuple[str, Any]]:
    if _is_shard(node):
        yield path, node
    elif isinstance(node, (dict, list, tuple)):
        for key, item in node.items() if isinstance(node, dict) else enumerate(node):
            yield from _shards_by_path(item, f"{path}[{key!r}]")


def _replace(node: Any, path: str, shard_at: Callable[..., Any]) -> Any:
    if _is_shard(node):
        return shard_at(path)
    if isinstance(node, dict):
        return {key: _replace(item, f"{path}[{key!r}]", shard_at) for key, item in node.items()}
    if isinstance(node, (list, tuple)):
        return type(node)(_replace(item, f"{path}[{i}]", shard_at) for i, item in enumerate(node))
    return node
