"""Checkpoints of the elastic state on disk, which survive the loss of all hosts.

Each checkpoint is a safetensors file: a JSON header that locates the tensors, followed by their
bytes. Values other than tensors are stored in the header. A SHA-256 digest of both marks the file
as complete. Loading never executes code.

If a script calls several training functions with one state, a file such as "stage-1.safetensors"
holds the state at the end of each finished call.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import mmap
import os
import re
import threading
from pathlib import Path
from typing import Any, NamedTuple

import torch

from hora._internal.script_warnings import warn
from hora._internal.service_thread import asynchronous_signals_blocked
from hora.core.plain_data import leaves
from hora.torch.operations.tensors import dense
from hora.torch.serialization import decode, encode, fill

RANKS = "_ranks"  # the state differences of the ranks other than 0
COMMIT = "_commit"  # rank 0's Commit; absent in checkpoints of release 0.1
_CHECKPOINTS_KEPT = 2
_FILE_NAME = re.compile(r"commit-(0|[1-9][0-9]*)\.safetensors")
_TEMPORARY_FILES = [f"{kind}-*.safetensors." + "[0-9a-f]" * 8 for kind in ("commit", "stage")]
_HEADER_START = b'{"__metadata__"'
_DAMAGE = (ValueError, KeyError, TypeError)
_DTYPES = {
    torch.bool: "BOOL", torch.uint8: "U8", torch.int8: "I8", torch.int16: "I16",
    torch.int32: "I32", torch.int64: "I64", torch.float16: "F16", torch.bfloat16: "BF16",
    torch.float32: "F32", torch.float64: "F64",
}  # fmt: skip


class CheckpointFile(NamedTuple):
    """A checkpoint that one rank has read for all ranks."""

    path: Path
    number: int
    reader: int  # the rank that has read the file
    base: dict[str, Any]  # the state of rank 0
    others: dict[int, Any]  # on the reader, the differences of the other ranks


class DiskCheckpoint:
    """Reads, writes and rotates the checkpoints of a directory, which has one writer rank.

    A background thread writes one checkpoint at a time. If several become due meanwhile, it writes
    the newest of them next. Call all methods from one thread.

    Attributes:
        damaged: The checkpoints that the last call of ``newest`` skipped as damaged, without files
            that do not even start like a checkpoint.
    """

    def __init__(self, directory: str | os.PathLike[str], every: int) -> None:
        self.directory = Path(directory).resolve()
        try:
            self.directory.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise OSError(
                error.errno,
                f"keep_in: cannot create the directory {self.directory}: {error.strerror}. Pass "
                "the path of a writable directory, not of a file",
            ) from error
        self.damaged: list[Path] = []
        self._every = every
        self._last = max(self._numbers(), default=0)
        self._is_loadable: dict[int, bool] = {}  # covers the files written or checked so far
        self._lock = threading.Lock()  # guards _pending and _writer
        self._pending: _Content | None = None
        self._writer: threading.Thread | None = None
        self._errors: list[str] = []

    def newest(self, after: int) -> tuple[int, dict[str, Any]] | None:
        """Returns the number and data of the newest intact checkpoint above ``after``, or None.

        Raises OSError if a file cannot be read: it may be intact, so it must not be skipped.
        """
        self.damaged = []
        for number in sorted((item for item in self._numbers() if item > after), reverse=True):
            path = self.path(number)
            try:
                state = _read(path)
            except _DAMAGE as error:
                warn(f"{path} is damaged and was skipped: {error}")
                self._is_loadable[number] = False
                self.damaged += [path] if _starts_like_checkpoint(path) else []
                continue
            self._is_loadable[number] = True
            self._last = number
            return number, state
        self._last = after
        return None

    def is_empty(self) -> bool:
        """Returns whether the directory has no checkpoint, intact or damaged."""
        return not self._numbers()

    def resume_at(self, number: int) -> None:
        """Schedules the next checkpoint for a job that continues from commit ``number``."""
        self._last = max((item for item in self._numbers() if item <= number), default=0)

    def protect_existing(self) -> None:
        """Excludes all present checkpoints from rotation, because the job failed to load one."""
        self._is_loadable = dict.fromkeys(self._numbers(), False)

    def is_due(self, number: int) -> bool:
        """Returns whether ``maybe_write`` would write this commit."""
        return number // self._every > self._last // self._every

    def maybe_write(self, number: int, data: dict[str, Any]) -> None:
        """Starts writing a copy of plain data if it is due. Warns of earlier failed writes."""
        self.report_errors()
        if not self.is_due(number):
            return
        structure, tensors = encode(data, "the state")
        copies = [torch.empty_like(item, device="cpu").copy_(item) for item in map(dense, tensors)]
        self._last = number
        with self._lock:
            self._pending = _Content(number, structure, _tensor_names(data), copies)
            if self._writer is None:
                self._writer = threading.Thread(target=self._write_pending, daemon=False)
                with asynchronous_signals_blocked():
                    self._writer.start()

    def write_stage(self, number: int, data: dict[str, Any]) -> None:
        """Writes the end of a stage, and blocks until it is on disk. Warns if that fails."""
        self.wait()
        structure, tensors = encode(data, "the state")
        tensors = [dense(item).cpu() for item in tensors]
        try:
            content = _Content(number, structure, _tensor_names(data), tensors)
            self._write_file(self.stage_path(number), content, keeps_existing=False)
        except OSError as error:
            self._errors.append(f"{self.stage_path(number)}: {error}")
        self.report_errors()

    def read_stage(self, number: int) -> dict[str, Any] | None:
        """Returns the data of ``write_stage``, or None if the file is missing or damaged."""
        try:
            return _read(self.stage_path(number))
        except (FileNotFoundError, *_DAMAGE):
            return None

    def report_errors(self) -> None:
        """Issues a warning for each write that has failed since the last call."""
        while self._errors:
            warn(f"cannot write a checkpoint: {self._errors.pop(0)}")

    def wait(self) -> None:
        """Blocks until all started writes have finished."""
        if (writer := self._writer) is not None:
            writer.join()

    def _write_pending(self) -> None:
        while True:
            with self._lock:
                content, self._pending = self._pending, None
                if content is None:
                    self._writer = None
                    return
            path = self.path(content.number)
            try:
                exists = content.number in self._numbers()  # Path.exists would hide an I/O error
                is_unloadable = exists and not self._check(content.number)
                self._write_file(path, content, keeps_existing=is_unloadable)
                self._is_loadable[content.number] = True
                self._remove_old(content.number)
            except Exception as error:  # the thread must stay able to write later checkpoints
                self._errors.append(f"{path}: {error}")

    def _write_file(self, path: Path, content: _Content, *, keeps_existing: bool) -> None:
        for pattern in _TEMPORARY_FILES:
            for partial in self.directory.glob(pattern):  # left by writers that were killed
                partial.unlink(missing_ok=True)
        temporary = Path(f"{path}.{os.urandom(4).hex()}")
        try:
            with temporary.open("wb") as file:
                file.write(_header(content.structure, content.names, content.tensors))
                for tensor in content.tensors:
                    file.write(_bytes_view(tensor))
                file.flush()
                os.fsync(file.fileno())
            if keeps_existing:
                path.replace(f"{path}.unloadable-{os.urandom(4).hex()}")
            temporary.replace(path)
        finally:
            temporary.unlink(missing_ok=True)
        _sync_directory(self.directory)
        with contextlib.suppress(PermissionError):  # the directory itself may be new
            _sync_directory(self.directory.parent)

    def _remove_old(self, newest: int) -> None:
        """Removes the loadable checkpoints before ``newest``, except for the last of them."""
        numbers = sorted((item for item in self._numbers() if item < newest), reverse=True)
        for number in list(filter(self._check, numbers))[_CHECKPOINTS_KEPT - 1 :]:
            self.path(number).unlink(missing_ok=True)
            del self._is_loadable[number]

    def _check(self, number: int) -> bool:
        """Returns whether a checkpoint can be loaded. Reads each file at most once."""
        if number not in self._is_loadable:
            self._is_loadable[number] = False
            with contextlib.suppress(OSError, *_DAMAGE):
                _verify(self.path(number))
                self._is_loadable[number] = True
        return self._is_loadable[number]

    def _numbers(self) -> list[int]:
        try:
            names = os.listdir(self.directory)
        except FileNotFoundError:
            return []
        return [int(match[1]) for match in map(_FILE_NAME.fullmatch, names) if match]

    def path(self, number: int) -> Path:
        """Returns the file of a commit."""
        return self.directory / f"commit-{number}.safetensors"

    def stage_path(self, number: int) -> Path:
        """Returns the file for the end of a stage. The first has the number 1."""
        return self.directory / f"stage-{number}.safetensors"


class _Content(NamedTuple):
    number: int
    structure: bytes
    names: list[str]
    tensors: list[torch.Tensor]


def _sync_directory(directory: Path) -> None:
    fd = os.open(directory, os.O_RDONLY)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


def _starts_like_checkpoint(path: Path) -> bool:
    with path.open("rb") as file:
        return file.read(8 + len(_HEADER_START))[8:] == _HEADER_START


def _tensor_names(data: Any) -> list[str]:
    """Returns the tensors' paths, such as "model.0.weight", in the order of ``encode``."""
    return [".".join(map(str, keys)) for keys, item in leaves(data) if torch.is_tensor(item)]


def _bytes_view(tensor: torch.Tensor) -> memoryview:
    array: Any = tensor.reshape(-1).view(torch.uint8).numpy()
    return memoryview(array)


def _digest(structure: bytes, contents: list[memoryview]) -> str:
    digest = hashlib.sha256(structure)
    for content in contents:
        digest.update(content)
    return digest.hexdigest()


def _header(structure: bytes, names: list[str], tensors: list[torch.Tensor]) -> bytes:
    digest = _digest(structure, [_bytes_view(tensor) for tensor in tensors])
    header: dict[str, Any] = {"__metadata__": {"hora": structure.decode(), "sha256": digest}}
    end = 0
    for name, tensor in zip(names, tensors, strict=True):
        begin, end = end, end + tensor.nbytes
        dtype = _DTYPES.get(tensor.dtype)
        shape = list(tensor.shape) if dtype else [tensor.nbytes]
        unique = f"{name} at {begin}" if name in header else name
        header[unique] = {"dtype": dtype or "U8", "shape": shape, "data_offsets": [begin, end]}
    packed = json.dumps(header).encode()
    packed += b" " * (-len(packed) % 8)
    return len(packed).to_bytes(8, "little") + packed


def _verify(path: Path) -> tuple[bytes, memoryview]:
    """Returns a checkpoint's structure and tensor bytes. Raises one of ``_DAMAGE`` if damaged."""
    with path.open("rb") as file:
        content = memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ))
    begin = 8 + int.from_bytes(content[:8], "little")
    metadata = json.loads(bytes(content[8:begin]))["__metadata__"]
    structure = metadata["hora"].encode()
    if _digest(structure, [content[begin:]]) != metadata["sha256"]:
        raise ValueError("checksum mismatch")
    return structure, content[begin:]


def _read(path: Path) -> dict[str, Any]:
    structure, content = _verify(path)
    begin = 0
    data, specs = decode(structure)
    tensors = [spec.allocate() for spec in specs]
    for tensor in tensors:
        _bytes_view(tensor)[:] = content[begin : begin + tensor.nbytes]
        begin += tensor.nbytes
    state: dict[str, Any] = fill(data, tensors)
    return state
