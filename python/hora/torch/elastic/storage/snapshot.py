"""An in-memory snapshot of the training state that can survive the process.

``horarun`` gives each slot of an elastic job a memory file and keeps it open, so the replacement
of a killed process finds that process's last commit.
"""

from __future__ import annotations

import struct
from typing import Any

from hora._internal.memfd import memfd_create
from hora.torch.elastic.storage.mapped_memory import MappedMemory, aligned, copy_nontemporal
from hora.torch.serialization import TensorSpec, decode, encode, fill

# The file starts with two records and a byte that selects the current one. That byte is written
# last, so a process that is killed during a write leaves the previous state intact.
_RECORD = struct.Struct("=QQQQ")  # number, offset, bytes of the structure, total bytes
_NUMBER = struct.Struct("=Q")  # a record is valid only while its number is not 0
_SELECTOR = 2 * _RECORD.size
_NOTE = struct.Struct("=QQ")
_NOTE_OFFSET = 128
_HEADER = 4096
_TRUNCATE_MIN_BYTES = 1 << 20


class Snapshot:
    """Owns a memory file, which it creates if ``fd`` is None. Not thread-safe.

    The file holds the last state, and either the previous one or part of the next.
    """

    def __init__(self, fd: int | None = None) -> None:
        fd = memfd_create("hora-snapshot") if fd is None else fd
        self._memory = MappedMemory(fd, _HEADER)

    @property
    def number(self) -> int:
        """The number of the last state written; 0 if there is none."""
        return self._record(self._memory.bytes[_SELECTOR])[0]

    @property
    def note(self) -> tuple[int, ...]:
        """Two numbers that survive the process, and that ``write`` and ``undo`` do not change."""
        return _NOTE.unpack_from(self._memory.bytes, _NOTE_OFFSET)

    @note.setter
    def note(self, numbers: tuple[int, ...]) -> None:
        _NOTE.pack_into(self._memory.bytes, _NOTE_OFFSET, *numbers)

    def write(self, number: int, data: dict[str, Any]) -> None:
        """Writes plain data and tensors. Raises UsageError for other data, OSError if no memory."""
        structure, tensors = encode(data, "the state")
        sizes = [aligned(tensor.nbytes) for tensor in tensors]
        size = aligned(len(structure)) + sum(sizes)
        current = self._memory.bytes[_SELECTOR]
        _, begin, _, length = self._record(current)
        # Place the new state in front of the last one if there is space, otherwise behind it.
        start = _HEADER if not length or _HEADER + size <= begin else begin + length
        self._memory.reserve(0, start + size)
        other = 1 - current
        self._set_number(other, 0)
        self._memory.bytes[start : start + len(structure)] = structure
        position = start + aligned(len(structure))
        for tensor, tensor_size in zip(tensors, sizes, strict=True):
            copy_nontemporal(self._memory.view(position, tensor.dtype, tensor.shape), tensor)
            position += tensor_size
        _RECORD.pack_into(self._memory.bytes, other * _RECORD.size, 0, start, len(structure), size)
        self._set_number(other, number)
        self._memory.bytes[_SELECTOR] = other
        used = max(begin + length, start + size)
        if 4 * used + _TRUNCATE_MIN_BYTES < len(self._memory.bytes):  # the state has shrunk
            self._memory.truncate(used)

    def undo(self) -> None:
        """Discards the last state, so that the previous state becomes current."""
        current = self._memory.bytes[_SELECTOR]
        self._memory.bytes[_SELECTOR] = 1 - current
        self._set_number(current, 0)

    def peek(self, *, previous: bool = False) -> dict[str, Any]:
        """Returns the result of ``read`` with a ``TensorSpec`` in place of each tensor."""
        return self._decode(previous)[0]

    def read(self, *, previous: bool = False) -> dict[str, Any]:
        """Returns a copy of the last or the previous state, or an empty dict if there is none."""
        data, specs, position = self._decode(previous)
        tensors = []
        for spec in specs:
            tensors.append(self._memory.view(position, spec.dtype, spec.shape).clone())
            position += aligned(tensors[-1].nbytes)
        state: dict[str, Any] = fill(data, tensors)
        return state

    def _decode(self, previous: bool) -> tuple[dict[str, Any], list[TensorSpec], int]:
        """Returns the structure of a state, its tensor specs and the offset of the first tensor."""
        number, start, length, _ = self._record(self._memory.bytes[_SELECTOR] ^ previous)
        if not number:
            return {}, [], 0
        return *decode(self._memory.bytes[start : start + length]), start + aligned(length)

    def _set_number(self, index: int, number: int) -> None:
        _NUMBER.pack_into(self._memory.bytes, index * _RECORD.size, number)

    def _record(self, index: int) -> tuple[int, ...]:
        return _RECORD.unpack_from(self._memory.bytes, index * _RECORD.size)
