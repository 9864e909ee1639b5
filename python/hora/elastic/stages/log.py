"""The log of a rank's stages, with the final state and the return value of each finished one.

``horarun`` keeps the log's memory file, so a replacement finds the log of the process before it.
The file starts with the offset of its end. That offset is written last, so a process that is killed
during a write leaves the earlier entries intact.
"""

from __future__ import annotations

import os
import struct
import weakref
from typing import NamedTuple

from hora._internal.memfd import memfd_create
from hora.core import plain_data

Counters = dict[str, dict[int, int]]  # a result of dump_sequence_counters
_NUMBER = struct.Struct("=Q")


class Call(NamedTuple):
    """The start of a stage, and its relation to the earlier stages."""

    stage: int
    signature: str
    counters: Counters
    state_since: int  # all stages from this one on have used the same state
    repeats_since: int  # all stages from this one on have also had the same signature
    obstacle_stage: int = -1  # the last stage that a process cannot reach without the other ranks
    obstacle: str = ""  # the reason


class Record(NamedTuple):
    """The end of a stage on one rank. Its payload is the return value and then the state."""

    stage: int
    signature: str
    counters: Counters
    rank: int
    result_bytes: int
    state_bytes: int
    result_error: str  # the reason why the payload lacks the return value, or ""
    state_error: str  # the same for the state


class StageLog:
    """Owns a memory file, which it creates if ``fd`` is None. Not thread-safe.

    Attributes:
        last_call: The last stage that a process with this log has entered.
        records: The stages that it has finished or skipped.
        size: The number of bytes in use.
    """

    def __init__(self, fd: int | None = None) -> None:
        self._fd = memfd_create("hora-stages") if fd is None else fd
        weakref.finalize(self, os.close, self._fd).atexit = False
        self.last_call: Call | None = None
        self.records: dict[int, Record] = {}
        self.size = _NUMBER.size
        self._payloads: dict[int, int] = {}  # the offsets, by stage
        end = self._read_number(0) if os.fstat(self._fd).st_size else 0
        while self.size < end:
            length = self._read_number(self.size)
            is_call, fields = plain_data.decode(self._read(self.size + _NUMBER.size, length))
            self._register(Call(*fields) if is_call else Record(*fields), length)

    def append(self, entry: Call | Record, *payload: bytes | memoryview) -> None:
        """Adds an entry. A call discards the record of its stage. Raises OSError if no memory."""
        header = plain_data.encode([isinstance(entry, Call), entry], "the stage")
        position = self.size
        for part in (_NUMBER.pack(len(header)), header, *payload):
            rest = memoryview(part)
            while rest:
                count = os.pwrite(self._fd, rest, position)
                position = position + count
                rest = rest[count:]
        os.pwrite(self._fd, _NUMBER.pack(position), 0)
        self._register(entry, len(header))

    def read_result(self, stage: int) -> bytes:
        """Returns the serialized return value of a stage in ``records``."""
        return self._read(self._payloads[stage], self.records[stage].result_bytes)

    def read_state(self, stage: int) -> bytes:
        """Returns the serialized final state of a stage in ``records``."""
        record = self.records[stage]
        return self._read(self._payloads[stage] + record.result_bytes, record.state_bytes)

    def _register(self, entry: Call | Record, header_bytes: int) -> None:
        self.size += _NUMBER.size + header_bytes
        if isinstance(entry, Call):
            self.last_call = entry
            self.records.pop(entry.stage, None)
        else:
            self.records[entry.stage], self._payloads[entry.stage] = entry, self.size
            self.size += entry.result_bytes + entry.state_bytes

    def _read_number(self, position: int) -> int:
        return int(_NUMBER.unpack(self._read(position, _NUMBER.size))[0])

    def _read(self, position: int, count: int) -> bytes:
        limit = 1 << 30  # one call reads less than 2 GiB
        starts = range(0, count, limit)
        return b"".join(os.pread(self._fd, min(limit, count - at), position + at) for at in starts)
