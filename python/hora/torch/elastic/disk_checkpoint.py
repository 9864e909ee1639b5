"""Checkpoints of the elastic state on disk, which survive the loss of all hosts.

Each checkpoint is a safetensors file: a JSON header that locates the tensors, followed by their
bytes. Values other than tensors are stored in the header. Loading never executes code.
"""

from __future__ import annotations

import hashlib
import json
import mmap
import os
import threading
import warnings
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch

from hora.torch.operations.tensors import dense
from hora.torch.serialization import decode, encode, fill

_CHECKPOINTS_KEPT = 2
_DTYPES = {
    torch.bool: "BOOL", torch.uint8: "U8", torch.int8: "I8", torch.int16: "I16",
    torch.int32: "I32", torch.int64: "I64", torch.float16: "F16", torch.bfloat16: "BF16",
    torch.float32: "F32", torch.float64: "F64",
}  # fmt: skip


class DiskCheckpoint:
    """Writes one checkpoint at a time on a background thread. A directory has one writer rank."""

    def __init__(self, directory: str | os.PathLike[str], every: int) -> None:
        self._directory = Path(directory)
        self._directory.mkdir(parents=True, exist_ok=True)
        self._every = every
        self._last = max(self._numbers(), default=0)
        self._writer: threading.Thread | None = None
        self._error: OSError | None = None

    def newest(self, after: int) -> tuple[int, dict[str, Any]] | None:
        """Returns the number and data of the newest intact checkpoint above ``after``, or None."""
        for number in sorted(self._numbers(), reverse=True):
            if number <= after:
                break
            path = self._path(number)
            try:
                state = _read(path)
            except (OSError, ValueError, KeyError) as error:
                warnings.warn(f"{path} is damaged and was skipped: {error}", stacklevel=2)
                continue
            self._last = number
            return number, state
        self._last = after
        return None

    def maybe_write(self, number: int, data: dict[str, Any]) -> None:
        """Starts writing a copy of the state if it is due. A failed write causes a warning."""
        if self._writer is not None and self._writer.is_alive():
            return
        if self._error is not None:
            warnings.warn(f"cannot write a checkpoint: {self._error}", stacklevel=2)
            self._error = None
        if number - self._last < self._every:
            return
        structure, tensors = encode(data, "the state")
        sources = map(dense, tensors)
        copies = [torch.empty_like(tensor, device="cpu").copy_(tensor) for tensor in sources]
        names = list(_tensor_names(data))
        self._last = number
        self._writer = threading.Thread(target=self._write, args=(number, structure, names, copies))
        self._writer.start()

    def wait(self) -> None:
        """Blocks until the write in progress has finished."""
        if self._writer is not None:
            self._writer.join()

    def _write(
        self, number: int, structure: bytes, names: list[str], tensors: list[torch.Tensor]
    ) -> None:
        path = self._path(number)
        temporary = Path(f"{path}.{os.urandom(4).hex()}")
        try:
            with temporary.open("wb") as file:
                file.write(_header(structure, names, tensors))
                for tensor in tensors:
                    file.write(_bytes_view(tensor))
                file.flush()
                os.fsync(file.fileno())
            temporary.replace(path)
            directory_fd = os.open(self._directory, os.O_RDONLY)
            try:
                os.fsync(directory_fd)
            finally:
                os.close(directory_fd)
            self._remove_old()
        except OSError as error:
            self._error = error

    def _remove_old(self) -> None:
        """Removes all but the newest checkpoints, including older incomplete files."""
        oldest = sorted(self._numbers())[-_CHECKPOINTS_KEPT:][0]
        for path in self._directory.glob("commit-*.safetensors*"):
            if _number(path) < oldest:
                path.unlink(missing_ok=True)

    def _numbers(self) -> list[int]:
        return [_number(path) for path in self._directory.glob("commit-*.safetensors")]

    def _path(self, number: int) -> Path:
        return self._directory / f"commit-{number}.safetensors"


def _number(path: Path) -> int:
    digits = path.name.removeprefix("commit-").partition(".")[0]
    return int(digits) if digits.isdecimal() else 0


def _tensor_names(data: Any, *path: str) -> Iterator[str]:
    """Yields the tensors' paths, such as "model.0.weight", in the order of ``encode``."""
    if isinstance(data, torch.Tensor):
        yield ".".join(path)
    elif isinstance(data, dict):
        for key, value in data.items():
            yield from _tensor_names(value, *path, str(key))
    elif isinstance(data, (list, tuple)):
        for index, value in enumerate(data):
            yield from _tensor_names(value, *path, str(index))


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


def _read(path: Path) -> dict[str, Any]:
    """Reads a checkpoint. Raises ValueError or KeyError if the file is damaged."""
    with path.open("rb") as file:
        content = memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ))
    begin = 8 + int.from_bytes(content[:8], "little")
    metadata = json.loads(bytes(content[8:begin]))["__metadata__"]
    structure = metadata["hora"].encode()
    if _digest(structure, [content[begin:]]) != metadata["sha256"]:
        raise ValueError("checksum mismatch")
    data, specs = decode(structure)
    tensors = [spec.allocate() for spec in specs]
    for tensor in tensors:
        _bytes_view(tensor)[:] = content[begin : begin + tensor.nbytes]
        begin += tensor.nbytes
    state: dict[str, Any] = fill(data, tensors)
    return state
