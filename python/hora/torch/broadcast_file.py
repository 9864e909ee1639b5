"""A file of rank 0 that all ranks read, with one block of it in memory."""

from __future__ import annotations

import builtins
import contextlib
import io
import json
import os
import shutil
import tempfile
from collections.abc import Iterator
from typing import IO, Any, cast

import torch

from hora import runtime
from hora.frameworks.objects import allreduce_max, broadcast_bytes
from hora.torch.operations.broadcasts import broadcast_

NAME = "load_from_primary"  # the prefix of the names of the collectives

_MIN_BLOCK_BYTES = 1 << 18
_MAX_BLOCK_BYTES = 1 << 24
_BLOCKS_PER_FILE = 32  # within those limits
_DONE = 1 << 62  # the request of a rank that needs no further block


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


class BroadcastFile(io.RawIOBase):
    """A seekable file whose reads are collective. Not thread-safe.

    In each round, rank 0 broadcasts the first block that any rank needs. The ranks may read
    different parts, because a rank that is done takes part in the rounds until all are done.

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
        self._block_bytes = min(max(size // _BLOCKS_PER_FILE, _MIN_BLOCK_BYTES), _MAX_BLOCK_BYTES)
        self._block = bytearray(min(size, self._block_bytes) + 1)  # the last byte signals an error
        self._index = _DONE  # of that block
        self._failure: BaseException | None = None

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
                index, offset = divmod(self._position, self._block_bytes)
                while self._index != index:
                    self._run_round(index)
                count = min(end - self._position, self._block_bytes - offset)
                filled = self._position - first
                target[filled : filled + count] = memoryview(self._block)[offset : offset + count]
                self._position += count
        except BaseException as error:
            self._failure = error
        return self._position - first

    def finish(self) -> None:
        """Takes part in the remaining rounds, and moves rank 0's file to the current position."""
        while self._failure is None and self._run_round(_DONE):
            pass
        if self._failure is None and self._source is not None:
            self._source.seek(self._start + self._position)  # further objects may follow

    def raise_failure(self) -> None:
        """Raises the error of a failed read, if there is one."""
        if self._failure is not None:
            raise self._failure from None

    def _run_round(self, wanted: int) -> bool:
        """Receives the first block that a rank wants. Returns False if all ranks are done."""
        self._index = -allreduce_max([-wanted], f"{NAME}.request")[0]
        if self._index == _DONE:
            return False
        failure = None
        if self._source is not None:
            try:
                self._read_block(self._source)
            except Exception as error:
                failure = error
                self._block[-1] = 1
        broadcast_(torch.frombuffer(self._block, dtype=torch.uint8), 0, name=f"{NAME}.block")
        if self._block[-1]:
            _broadcast_outcome(None, failure)
        return True

    def _read_block(self, source: IO[bytes]) -> None:
        offset = self._index * self._block_bytes
        source.seek(self._start + offset)
        filled, count = 0, min(self._block_bytes, self._size - offset)
        while filled < count:
            if not (data := source.read(count - filled)):
                raise EOFError(f"{NAME}: the file has become shorter while rank 0 was reading it")
            self._block[filled : filled + len(data)] = data
            filled += len(data)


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
