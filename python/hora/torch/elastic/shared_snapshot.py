"""What all ranks of a host know alike, once in memory that they share.

Each of them copies a part. Then it writes beside it which state that is: a state is whole where all
parts are of the same one. There is room for two, so that one is whole while they write the next.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch

from hora.torch.elastic.mapped_memory import MappedMemory, aligned, put_away

__all__ = ["HostCopies", "StateKey", "put_back", "take_out"]

_MARK = "\0hora: with the host's copies"  # no text of a script begins so
# The file begins with one for each rank.
_ENTRY = struct.Struct("=QQQQ")
_ENTRIES = 4096
_NOTHING = 0, 0, 0, 0
_Specs = Mapping[str, tuple[torch.dtype, tuple[int, ...]]]


class StateKey(NamedTuple):
    """No two states of a job have the same one, unless their shared tensors are the same."""

    group: int
    number: int
    ranks: int  # that have copied it


class HostCopies:
    """Owns two descriptors, which all ranks of the host have. One thread.

    Before a rank writes a state, all have written the one before it.
    """

    def __init__(self, descriptors: Sequence[int]) -> None:
        size = _ENTRIES * _ENTRY.size
        self._memories = [MappedMemory(one, size) for one in descriptors]
        self._plans: dict[int, _Plan] = {}  # by memory: most states are like the ones before

    def write(self, key: StateKey, rank: int, tensors: Mapping[str, torch.Tensor]) -> None:
        """Copies this rank's part. Raises OSError without memory."""
        memory = self._memory(key)
        specs = {name: (one.dtype, one.shape) for name, one in tensors.items()}
        plan = self._plans.get(id(memory))
        if plan is None or (plan.specs, plan.rank, plan.ranks) != (specs, rank, key.ranks):
            plan = self._plans[id(memory)] = _planned(memory, specs, rank, key.ranks)
        entry = rank * _ENTRY.size
        _ENTRY.pack_into(memory.bytes, entry, *_NOTHING)
        for name, rows, place in plan.parts:
            put_away(place, tensors[name] if rows is None else tensors[name][rows])
        _ENTRY.pack_into(memory.bytes, entry, *key, plan.layout)

    def read(self, key: StateKey, specs: _Specs) -> dict[str, torch.Tensor] | None:
        """Copies of such tensors; None where that state is not whole, or is being replaced."""
        memory = self._memory(key)
        layout, places, size = _laid_out(specs)
        if not self._is_whole(key, layout) or not memory.reaches(size):
            return None
        found = {name: memory.view(place, *specs[name]).clone() for name, place in places.items()}
        return found if self._is_whole(key, layout) else None

    def _memory(self, key: StateKey) -> MappedMemory:
        """Another one than that of the state before: there, one of these numbers is one less."""
        return self._memories[(key.group + key.number) % 2]

    def _is_whole(self, key: StateKey, layout: int) -> bool:
        entries = self._memory(key).bytes[: key.ranks * _ENTRY.size]
        return all(entry == (*key, layout) for entry in _ENTRY.iter_unpack(entries))


def take_out(data: Any, addresses: Collection[int]) -> tuple[Any, dict[str, torch.Tensor]]:
    """The data with marks instead of the tensors that begin there, and these by their place in it.

    ``put_back`` does the opposite.
    """
    found: dict[str, torch.Tensor] = {}

    def replace(value: Any, name: str) -> Any:
        if isinstance(value, dict):
            return {key: replace(one, f"{name}.{key}") for key, one in value.items()}
        if not isinstance(value, torch.Tensor) or value.data_ptr() not in addresses:
            return value
        found[name] = value
        return _marked(name, value)

    return replace(data, ""), found


def put_back(data: Any, key: StateKey, copies: HostCopies) -> Any:
    """What was taken out of the data, in its place again; None if that state is not whole."""
    marks = dict(_marks(data))
    specs = {name: (getattr(torch, dtype), shape) for name, dtype, shape, _ in marks.values()}
    found = copies.read(key, specs)
    if found is None:
        return None

    def restore(value: Any) -> Any:
        if isinstance(value, dict):
            return {key: restore(one) for key, one in value.items()}
        if not _is_mark(value):
            return value
        name, _, _, on_gpu = marks[value]
        return found[name].to("cuda") if on_gpu and torch.cuda.is_available() else found[name]

    return restore(data)


def _marked(name: str, tensor: torch.Tensor) -> str:
    """One word instead of a tensor: this happens in each step, and a word takes the least time."""
    shape = ",".join(map(str, tensor.shape))
    return f"{_MARK} {tensor.dtype} {shape} {int(tensor.is_cuda)} {name}"


def _marks(data: Any) -> Iterator[tuple[str, tuple[str, str, tuple[int, ...], bool]]]:
    """Each mark in the data, with name, dtype, shape, and whether the tensor was on a GPU."""
    if isinstance(data, dict):
        for value in data.values():
            yield from _marks(value)
    elif _is_mark(data):
        dtype, shape, on_gpu, name = data.removeprefix(f"{_MARK} ").split(" ", 3)
        lengths = tuple(map(int, filter(None, shape.split(","))))
        yield data, (name, dtype.removeprefix("torch."), lengths, on_gpu == "1")


def _is_mark(value: Any) -> bool:
    return isinstance(value, str) and value.startswith(_MARK)


def _laid_out(specs: _Specs) -> tuple[int, dict[str, int], int]:
    """A number that tells this order from others, where each tensor begins, and where all end."""
    position = _ENTRIES * _ENTRY.size
    places = {}
    for name, (dtype, shape) in sorted(specs.items()):
        places[name] = position
        position += aligned(torch.Size(shape).numel() * dtype.itemsize)
    text = repr([(name, place, specs[name][0]) for name, place in places.items()])
    return zlib.crc32(text.encode()), places, position


class _Plan(NamedTuple):
    """What a rank copies: of which tensor, which rows (None: all), and to where."""

    specs: _Specs
    rank: int
    ranks: int
    layout: int
    parts: list[tuple[str, slice | None, torch.Tensor]]


def _planned(memory: MappedMemory, specs: _Specs, rank: int, ranks: int) -> _Plan:
    layout, places, size = _laid_out(specs)
    memory.reserve(0, size)
    low, high = (size * edge // ranks for edge in (rank, rank + 1))
    parts: list[tuple[str, slice | None, torch.Tensor]] = []
    for name, begin in places.items():
        place = memory.view(begin, *specs[name])
        count = len(place) if place.dim() else 1
        width = max(place.nbytes // max(count, 1), 1)
        # The rows that begin between these bytes of the file.
        first, last = (min(max(-((begin - edge) // width), 0), count) for edge in (low, high))
        if last - first == count:
            parts.append((name, None, place))
        elif first < last:
            parts.append((name, slice(first, last), place[first:last]))
    return _Plan(specs, rank, ranks, layout, parts)
