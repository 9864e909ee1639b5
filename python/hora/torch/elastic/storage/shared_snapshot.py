"""One shared-memory copy per host of the tensors that are identical on all ranks.

Each rank copies a part of the tensors and then records the ``StateKey``. A state is complete when
all records agree. There are two buffers, so one state stays complete while the next is written.

The entries are a sequence lock. A writer invalidates its entry, copies, and then sets the entry; a
reader checks the entries before and after its copy. Fences separate these steps, because Arm
reorders ordinary loads and stores, and x86 reorders non-temporal stores.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

import torch

from hora import _core
from hora.torch.elastic.storage.mapped_memory import MappedMemory, aligned, copy_nontemporal

_PLACEHOLDER = "\0hora: with the host's copies"  # no user string starts like this
# The file starts with one entry per rank: its StateKey and the layout checksum.
_ENTRY = struct.Struct("=QQQQ")
_MAX_RANKS = 4096
_INVALID_ENTRY = 0, 0, 0, 0
_Specs = Mapping[str, tuple[torch.dtype, tuple[int, ...]]]


class StateKey(NamedTuple):
    """Identifies a state. States of one job with equal keys have equal shared tensors."""

    group: int
    number: int
    ranks: int  # the number of ranks that write a part


class SharedSnapshot:
    """Owns two file descriptors that all ranks of the host share. Not thread-safe.

    A rank may write a state only after all ranks have written the previous one.
    """

    def __init__(self, descriptors: Sequence[int]) -> None:
        size = _MAX_RANKS * _ENTRY.size
        self._memories = [MappedMemory(item, size) for item in descriptors]
        self._plans: dict[int, _Plan] = {}  # cached by buffer; layouts rarely change

    def write(self, key: StateKey, rank: int, tensors: Mapping[str, torch.Tensor]) -> None:
        """Copies this rank's part. Raises OSError if out of memory."""
        memory = self._memory(key)
        specs = {name: (item.dtype, item.shape) for name, item in tensors.items()}
        plan = self._plans.get(id(memory))
        if plan is None or (plan.specs, plan.rank, plan.ranks) != (specs, rank, key.ranks):
            plan = self._plans[id(memory)] = _make_plan(memory, specs, rank, key.ranks)
        entry = rank * _ENTRY.size
        _ENTRY.pack_into(memory.bytes, entry, *_INVALID_ENTRY)
        _core.memory_fence()
        for name, rows, destination in plan.parts:
            copy_nontemporal(destination, tensors[name] if rows is None else tensors[name][rows])
        _core.memory_fence()
        _ENTRY.pack_into(memory.bytes, entry, *key, plan.layout)

    def read(self, key: StateKey, specs: _Specs) -> dict[str, torch.Tensor] | None:
        """Returns copies of the tensors; None if the state is incomplete or being overwritten."""
        memory = self._memory(key)
        layout, offsets, size = _compute_layout(specs)
        if not self._is_complete(key, layout) or not memory.has_size(size):
            return None
        _core.memory_fence()
        found = {name: memory.view(at, *specs[name]).clone() for name, at in offsets.items()}
        _core.memory_fence()
        return found if self._is_complete(key, layout) else None

    def has_tensors(self, data: Any, key: StateKey) -> bool:
        """Returns whether all ranks have written the tensors of the placeholders in ``data``."""
        return self._is_complete(key, _compute_layout(_specs_of(data))[0])

    def restore_tensors(self, data: Any, key: StateKey) -> Any:
        """Replaces the placeholders with their tensors. Returns None if the state is incomplete."""
        found = self.read(key, _specs_of(data))
        if found is None:
            return None

        def restore(value: Any) -> Any:
            if isinstance(value, dict):
                return {key: restore(item) for key, item in value.items()}
            if not _is_placeholder(value):
                return value
            name, _, on_gpu = _parse_placeholder(value)
            return found[name].to("cuda") if on_gpu and torch.cuda.is_available() else found[name]

        return restore(data)

    def _memory(self, key: StateKey) -> MappedMemory:
        """Returns a state's buffer. Consecutive numbers of a group use different buffers."""
        return self._memories[(key.group + key.number) % 2]

    def _is_complete(self, key: StateKey, layout: int) -> bool:
        entries = self._memory(key).bytes[: key.ranks * _ENTRY.size]
        return all(entry == (*key, layout) for entry in _ENTRY.iter_unpack(entries))


def extract_tensors(data: Any, addresses: Collection[int]) -> tuple[Any, dict[str, torch.Tensor]]:
    """Replaces the tensors at ``addresses`` with placeholders.

    Returns the new data and the extracted tensors by path. ``restore_tensors`` is the inverse.
    """
    found: dict[str, torch.Tensor] = {}

    def replace(value: Any, name: str) -> Any:
        if isinstance(value, dict):
            return {key: replace(item, f"{name}.{key}") for key, item in value.items()}
        if not isinstance(value, torch.Tensor) or value.data_ptr() not in addresses:
            return value
        found[name] = value
        # A single string is the fastest to encode in each step.
        shape = ",".join(map(str, value.shape))
        return f"{_PLACEHOLDER} {value.dtype} {shape} {int(value.is_cuda)} {name}"

    return replace(data, ""), found


def _specs_of(data: Any) -> _Specs:
    """Returns the dtype and shape for each placeholder in nested dicts, by the tensor's name."""
    if isinstance(data, dict):
        return {name: spec for item in data.values() for name, spec in _specs_of(item).items()}
    return dict([_parse_placeholder(data)[:2]]) if _is_placeholder(data) else {}


def _parse_placeholder(text: str) -> tuple[str, tuple[torch.dtype, tuple[int, ...]], bool]:
    """Returns the tensor's name, its dtype and shape, and whether it was on a GPU."""
    dtype, shape, on_gpu, name = text.removeprefix(f"{_PLACEHOLDER} torch.").split(" ", 3)
    lengths = tuple(map(int, filter(None, shape.split(","))))
    return name, (getattr(torch, dtype), lengths), on_gpu == "1"


def _is_placeholder(value: Any) -> bool:
    return isinstance(value, str) and value.startswith(_PLACEHOLDER)


def _compute_layout(specs: _Specs) -> tuple[int, dict[str, int], int]:
    """Returns a checksum of the layout, the offset of each tensor, and the total size."""
    position = _MAX_RANKS * _ENTRY.size
    offsets = {}
    for name, (dtype, shape) in sorted(specs.items()):
        offsets[name] = position
        position += aligned(torch.Size(shape).numel() * dtype.itemsize)
    text = repr([(name, offset, specs[name][0]) for name, offset in offsets.items()])
    return zlib.crc32(text.encode()), offsets, position


class _Plan(NamedTuple):
    """The copies that one rank makes. A part is (tensor name, rows or None for all, target)."""

    specs: _Specs
    rank: int
    ranks: int
    layout: int
    parts: list[tuple[str, slice | None, torch.Tensor]]


def _make_plan(memory: MappedMemory, specs: _Specs, rank: int, ranks: int) -> _Plan:
    layout, offsets, size = _compute_layout(specs)
    memory.reserve(0, size)
    low, high = (size * edge // ranks for edge in (rank, rank + 1))
    parts: list[tuple[str, slice | None, torch.Tensor]] = []
    for name, begin in offsets.items():
        view = memory.view(begin, *specs[name])
        count = len(view) if view.dim() else 1
        width = max(view.nbytes // max(count, 1), 1)
        # Select the rows that start within this rank's byte range.
        first, last = (min(max(-((begin - edge) // width), 0), count) for edge in (low, high))
        if last - first == count:
            parts.append((name, None, view))
        elif first < last:
            parts.append((name, slice(first, last), view[first:last]))
    return _Plan(specs, rank, ranks, layout, parts)
