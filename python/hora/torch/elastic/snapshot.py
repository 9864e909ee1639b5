"""A copy of the training's state in memory that may outlive this process.

``horarun`` gives each place of an elastic job such memory, and keeps it open: whoever takes the
place of a process that was killed finds what that had committed last.
"""

from __future__ import annotations

import os
import struct
from typing import Any

from hora.torch.elastic.mapped_memory import MappedMemory, aligned, put_away
from hora.torch.serialization import decode, encode, fill

__all__ = ["Snapshot"]

# Two of these begin the file, and a byte that says which one counts: it is written last, so that a
# process that is killed while it writes leaves the older state whole.
_RECORD = struct.Struct("=QQQQ")  # number, where it begins, bytes of the text, of all
_WHICH = 2 * _RECORD.size
_HEADER = 4096
_WORTH_CUTTING = 1 << 20


class Snapshot:
    """Owns the descriptor of a file in memory, of its own if none is given. One thread.

    Two states lie in it, the last one and the one before it or half of the next.
    """

    def __init__(self, fd: int | None = None) -> None:
        fd = os.memfd_create("hora-snapshot") if fd is None else fd
        self._memory = MappedMemory(fd, _HEADER)

    @property
    def number(self) -> int:
        """Of the last state that was written; 0: none was."""
        return self._record(self._memory.bytes[_WHICH])[0]

    def write(self, number: int, data: dict[str, Any]) -> None:
        """Copies plain data with tensors. Raises UsageError for others, OSError without memory."""
        text, tensors = encode(data, "the state")
        sizes = [aligned(tensor.nbytes) for tensor in tensors]
        size = aligned(len(text)) + sum(sizes)
        which = self._memory.bytes[_WHICH]
        _, begin, _, length = self._record(which)
        # Before the last state if it fits there, else behind it.
        start = _HEADER if not length or _HEADER + size <= begin else begin + length
        self._memory.reserve(0, start + size)
        self._memory.bytes[start : start + len(text)] = text
        position = start + aligned(len(text))
        for tensor, step in zip(tensors, sizes, strict=True):
            put_away(self._memory.view(position, tensor.dtype, tensor.shape), tensor)
            position += step
        other = 1 - which
        _RECORD.pack_into(self._memory.bytes, other * _RECORD.size, number, start, len(text), size)
        self._memory.bytes[_WHICH] = other
        used = max(begin + length, start + size)
        if 4 * used + _WORTH_CUTTING < len(self._memory.bytes):  # states have become smaller
            self._memory.cut(used)

    def undo(self) -> None:
        """Makes the state before the last one the last, just after ``write``."""
        self._memory.bytes[_WHICH] = 1 - self._memory.bytes[_WHICH]

    def read(self) -> dict[str, Any]:
        """A copy of the last state; empty where there is none."""
        number, start, length, _ = self._record(self._memory.bytes[_WHICH])
        if not number:
            return {}
        data, specs = decode(self._memory.bytes[start : start + length])
        position = start + aligned(length)
        tensors = []
        for spec in specs:
            tensors.append(self._memory.view(position, spec.dtype, spec.shape).clone())
            position += aligned(tensors[-1].nbytes)
        found: dict[str, Any] = fill(data, tensors)
        return found

    def _record(self, which: int) -> tuple[int, int, int, int]:
        number, start, length, size = _RECORD.unpack_from(self._memory.bytes, which * _RECORD.size)
        return number, start, length, size
