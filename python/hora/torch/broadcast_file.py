"""A file of rank 0 that all ranks read, with at most 16 MiB of it in memory."""

from __future__ import annotations

import builtins
import contextlib
import io
import json
import os
import shutil
import tempfile
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass
from typing import IO, Any, cast

import numpy
import torch

from hora import _core, runtime
from hora.core import numpy_ops
from hora.core.ops import ReduceOp
from hora.frameworks.objects import broadcast_bytes
from hora.torch.operations.broadcasts import broadcast_async_

NAME = "load_from_primary"  # the prefix of the names of the collectives

_BUFFER_BYTES = 16 << 20
_TAIL_BYTES = 1 << 20  # holds the directory of a zip file with more than 10,000 tensors
_ROUNDS_IN_FLIGHT = 10  # a round takes several round trips, during which the others use the link
_BLOCK_BYTES = (_BUFFER_BYTES - _TAIL_BYTES) // _ROUNDS_IN_FLIGHT
_READ_BYTES = 1 << 18  # rank 0 copies this much at a time
_DONE = 1 << 62  # the request of a rank that needs no further block
_BULK_PRIORITY = -1  # in the urgent lane, each request would stop the blocks for a round trip


@contextlib.contextmanager
def open_on_primary(f: Any) -> Iterator[BroadcastFile]:
    """Yields rank 0's ``f``, a path or an open file. Collective.

    If rank 0 cannot read the file, every rank raises that error.
    """
    with contextlib.ExitStack() as stack:
        source, size, failure = None, 0, None
        if runtime.rank() == 0:
            try:
                source = stack.enter_context(_open_seekable(f))
                start = source.tell()
                source.seek(0, os.SEEK_END)
                size = source.tell() - start
                source.seek(start)
            except Exception as error:  # report any failure, or the other ranks would hang
                failure = error
        name = os.fsdecode(f) if isinstance(f, str | os.PathLike) else ""
        file = BroadcastFile(source, *_broadcast_outcome([size, name], failure))
        try:
            yield file
        except Exception:
            file.finish()
            raise
        finally:
            file.raise_failure()
        file.finish()


class _Transfer:
    """An asynchronous broadcast of the bytes at an offset of rank 0's ``source``.

    Attributes:
        data: Those bytes, after ``wait``. They follow the buffer's first byte, which is 1 if rank 0
            could not read them.
        failure: The error of that read, on rank 0.
    """

    def __init__(
        self, source: IO[bytes] | None, offset: int, buffer: memoryview, name: str
    ) -> None:
        self.data = buffer[1:]
        self.failure: Exception | None = None
        self._buffer = buffer
        if source is not None:
            try:
                source.seek(offset)
                _read_exactly(source, self.data)
            except Exception as error:
                self.failure = error
                buffer[0] = 1
        self._handle = broadcast_async_(torch.frombuffer(buffer, dtype=torch.uint8), 0, name=name)

    def wait(self) -> bool:
        """Waits for the broadcast. Returns whether rank 0 could read the bytes."""
        self._handle.wait()
        return not self._buffer[0]


@dataclass
class _Round:
    """The broadcast of one block, and the allreduce of the ranks' requests."""

    index: int  # of the block
    transfer: _Transfer | None  # None if the index is beyond the last block
    first_wanted: numpy.ndarray[Any, Any]  # the minimum of the requests
    request: _core.Handle

    def wait(self) -> bool:
        """Waits for both operations. Returns False if rank 0 could not read the block."""
        self.request.wait()
        return self.transfer is None or self.transfer.wait()


class BroadcastFile(io.RawIOBase):
    """A seekable file whose reads are collective. Not thread-safe.

    The constructor broadcasts the *tail* of the file, to which a reader of the zip format returns
    several times. A file that fits into the buffer consists only of its tail.

    The bytes before the tail are divided into blocks. In each *round*, rank 0 broadcasts one block,
    and each rank requests the block that it needs. Several rounds are in flight, so rank 0 sends
    consecutive blocks until a round shows that the first requested block is not among them. The
    ranks may read different parts, because a rank that is done takes part in the rounds until all
    are done.

    A read that fails returns no bytes, because an exception must not pass through PyTorch's C
    reader. ``raise_failure`` raises it later.

    Attributes:
        path: The path on rank 0, or "" for an open file.
    """

    def __init__(self, source: IO[bytes] | None, size: int, path: str) -> None:
        self.path = path
        self._source = source  # on rank 0
        self._start = 0 if source is None else source.tell()
        self._size = size
        self._position = 0
        self._failure: BaseException | None = None
        self._tail_offset = 0 if size <= _BUFFER_BYTES else size - _TAIL_BYTES
        self._rounds: deque[_Round] = deque()  # in flight
        self._round_count = 0
        self._next_index = 0  # the block of the next round
        # The blocks that a rank can receive between a request and the evaluation of that request.
        self._recent: deque[int] = deque(maxlen=2 * _ROUNDS_IN_FLIGHT - 1)
        self._are_all_done = not self._tail_offset
        slots = _ROUNDS_IN_FLIGHT if self._tail_offset else 0
        self._buffers = [memoryview(bytearray(1 + _BLOCK_BYTES)) for _ in range(slots)]
        self._block = memoryview(b"")
        self._index = _DONE  # of that block

        buffer = memoryview(bytearray(1 + size - self._tail_offset))
        tail = _Transfer(source, self._start + self._tail_offset, buffer, f"{NAME}.tail")
        if not tail.wait():
            _broadcast_outcome(None, tail.failure)
        self._tail = tail.data

    def readable(self) -> bool:
        """Returns True."""
        return True

    def seekable(self) -> bool:
        """Returns True."""
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        """Sets the position and returns it."""
        self._position = max(0, (0, self._position, self._size)[whence] + offset)
        return self._position

    def readinto(self, buffer: Any) -> int:
        """Fills ``buffer``, unless the file ends or a round fails. Returns the number of bytes."""
        target = memoryview(buffer).cast("B")
        first = self._position
        end = min(first + len(target), self._size)
        try:
            while self._position < end and self._failure is None:
                data = self._bytes_at(self._position)[: end - self._position]
                filled = self._position - first
                target[filled : filled + len(data)] = data
                self._position += len(data)
        except BaseException as error:
            self._failure = error
        return self._position - first

    def finish(self) -> None:
        """Takes part in the remaining rounds, and moves rank 0's file to the current position."""
        while self._failure is None and (self._rounds or not self._are_all_done):
            self._receive_block(_DONE)
        if self._failure is None and self._source is not None:
            self._source.seek(self._start + self._position)  # further objects may follow

    def raise_failure(self) -> None:
        """Raises the error of a failed read, if there is one."""
        if self._failure is not None:
            raise self._failure from None

    def _bytes_at(self, position: int) -> memoryview:
        """Returns the bytes from ``position`` to the end of its block, or of the tail."""
        if position >= self._tail_offset:
            return self._tail[position - self._tail_offset :]
        index, offset = divmod(position, _BLOCK_BYTES)
        while self._index != index:
            self._receive_block(index)
        return self._block[offset:]

    def _receive_block(self, wanted: int) -> None:
        """Starts a round in each free buffer, also the current block's, and ends the oldest one."""
        while len(self._rounds) < _ROUNDS_IN_FLIGHT and not self._are_all_done:
            self._start_round(wanted)
        oldest = self._rounds.popleft()
        is_read = oldest.wait()
        self._index = oldest.index
        if oldest.transfer is not None:
            self._block = oldest.transfer.data
            if not is_read:
                while self._rounds:  # the next load uses the same names
                    self._rounds.popleft().wait()
                _broadcast_outcome(None, oldest.transfer.failure)
        first_wanted = int(oldest.first_wanted)
        if first_wanted == _DONE:
            self._are_all_done = True
        elif first_wanted not in self._recent:
            self._next_index = first_wanted

    def _start_round(self, wanted: int) -> None:
        slot = self._round_count % _ROUNDS_IN_FLIGHT
        index, offset = self._next_index, self._next_index * _BLOCK_BYTES
        value = numpy.array(wanted, numpy.int64)
        options = _core.Options(_core.ALLREDUCE, reduce_op=ReduceOp.MIN, priority=_BULK_PRIORITY)
        name = f"{NAME}.request.{slot}"
        request = numpy_ops.submit("allreduce", name, options, [value], [value], will_wait=False)
        transfer = None
        if offset < self._tail_offset:
            buffer = self._buffers[slot][: 1 + self._tail_offset - offset]
            transfer = _Transfer(self._source, self._start + offset, buffer, f"{NAME}.block.{slot}")
        self._rounds.append(_Round(index, transfer, value, request))
        self._recent.append(index)
        self._round_count += 1
        self._next_index += 1


def _read_exactly(source: IO[bytes], target: memoryview) -> None:
    while target:
        if not (data := source.read(min(len(target), _READ_BYTES))):
            raise EOFError(f"{NAME}: the file has become shorter while rank 0 was reading it")
        target[: len(data)] = data
        target = target[len(data) :]


@contextlib.contextmanager
def _open_seekable(f: Any) -> Iterator[IO[bytes]]:
    """Opens a path. Copies a stream, such as a pipe, to a temporary file."""
    with open(f, "rb") if isinstance(f, str | os.PathLike) else contextlib.nullcontext(f) as file:
        if isinstance(file, io.IOBase) and file.seekable():
            yield cast("IO[bytes]", file)
            return
        with tempfile.TemporaryFile() as copy:
            shutil.copyfileobj(file, copy)
            copy.seek(0)
            yield copy


def _broadcast_outcome(value: Any, failure: Exception | None) -> Any:
    """Returns rank 0's value on every rank, or raises its ``failure``."""
    outcome = value, failure and _describe_error(failure)
    text = broadcast_bytes(lambda: json.dumps(outcome, default=str).encode(), 0, f"{NAME}.file")
    if failure is not None:
        raise failure
    value, error = json.loads(text)
    if error:
        raise getattr(builtins, error[0])(*error[1:])
    return value


def _describe_error(error: Exception) -> list[Any]:
    """Returns the name and the arguments of a built-in exception that represents ``error``."""
    if isinstance(error, OSError) and error.errno:  # the number selects the subclass
        return ["OSError", error.errno, f"{error.strerror} on rank 0", error.filename]
    kinds = (OSError, ValueError, TypeError, AttributeError, EOFError, MemoryError)
    kind = next((each for each in kinds if isinstance(error, each)), RuntimeError)
    return [kind.__name__, f"{NAME}: rank 0 cannot read the file: {error}"]
