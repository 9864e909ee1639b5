"""States on a disk: what is left when every host is gone.

Each one is a file in the safetensors format: a text of JSON that says where each tensor lies, and
then the tensors. What is no tensor is part of that text. Nothing in it is ever executed.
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

__all__ = ["StateFiles"]

_KEPT = 2
_DTYPES = {
    torch.bool: "BOOL", torch.uint8: "U8", torch.int8: "I8", torch.int16: "I16",
    torch.int32: "I32", torch.int64: "I64", torch.float16: "F16", torch.bfloat16: "BF16",
    torch.float32: "F32", torch.float64: "F64",
}  # fmt: skip


class StateFiles:
    """Owns a thread that writes one state at a time. Only one rank writes into a directory."""

    def __init__(self, directory: str | os.PathLike[str], every: int) -> None:
        self._directory = Path(directory)
        self._directory.mkdir(parents=True, exist_ok=True)
        self._every = every
        self._last = max(self._numbers(), default=0)
        self._writing: threading.Thread | None = None
        self._problem: OSError | None = None

    def newest(self, after: int) -> tuple[int, dict[str, Any]] | None:
        """The number and the data of the newest state that is whole, if there is one ``after``."""
        for number in sorted(self._numbers(), reverse=True):
            if number <= after:
                break
            path = self._path(number)
            try:
                found = _read(path)
            except (OSError, ValueError, KeyError) as problem:
                warnings.warn(f"{path} is damaged, and left out: {problem}", stacklevel=2)
                continue
            self._last = number
            return number, found
        self._last = after
        return None

    def offer(self, number: int, data: dict[str, Any]) -> None:
        """Copies a state, and lets it be written, if it is time. Training goes on if that fails."""
        if self._writing is not None and self._writing.is_alive():
            return
        if self._problem is not None:
            warnings.warn(f"no state was written: {self._problem}", stacklevel=2)
            self._problem = None
        if number - self._last < self._every:
            return
        text, tensors = encode(data, "the state")
        sources = map(dense, tensors)
        copies = [torch.empty_like(one, device="cpu").copy_(one) for one in sources]
        names = list(_names(data))
        self._last = number
        self._writing = threading.Thread(target=self._write, args=(number, text, names, copies))
        self._writing.start()

    def wait(self) -> None:
        """Until nothing is being written."""
        if self._writing is not None:
            self._writing.join()

    def _write(
        self, number: int, text: bytes, names: list[str], tensors: list[torch.Tensor]
    ) -> None:
        path = self._path(number)
        unfinished = Path(f"{path}.{os.urandom(4).hex()}")
        try:
            with unfinished.open("wb") as file:
                file.write(_header(text, names, tensors))
                for tensor in tensors:
                    file.write(_memory(tensor))
                file.flush()
                os.fsync(file.fileno())
            unfinished.replace(path)
            folder = os.open(self._directory, os.O_RDONLY)
            try:
                os.fsync(folder)
            finally:
                os.close(folder)
            self._remove_old()
        except OSError as problem:
            self._problem = problem

    def _remove_old(self) -> None:
        """Also what others have not finished."""
        oldest = sorted(self._numbers())[-_KEPT:][0]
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


def _names(data: Any, *above: str) -> Iterator[str]:
    """Of the tensors in nested data, in the order of ``encode``: model.0.weight."""
    if isinstance(data, torch.Tensor):
        yield ".".join(above)
    elif isinstance(data, dict):
        for key, value in data.items():
            yield from _names(value, *above, str(key))
    elif isinstance(data, (list, tuple)):
        for index, value in enumerate(data):
            yield from _names(value, *above, str(index))


def _memory(tensor: torch.Tensor) -> memoryview:
    numbers: Any = tensor.reshape(-1).view(torch.uint8).numpy()
    return memoryview(numbers)


def _digest(text: bytes, contents: list[memoryview]) -> str:
    digest = hashlib.sha256(text)
    for content in contents:
        digest.update(content)
    return digest.hexdigest()


def _header(text: bytes, names: list[str], tensors: list[torch.Tensor]) -> bytes:
    digest = _digest(text, [_memory(tensor) for tensor in tensors])
    header: dict[str, Any] = {"__metadata__": {"hora": text.decode(), "sha256": digest}}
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
    """Raises ValueError or KeyError for what ``_write`` has not written."""
    with path.open("rb") as file:
        content = memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ))
    begin = 8 + int.from_bytes(content[:8], "little")
    about = json.loads(bytes(content[8:begin]))["__metadata__"]
    text = about["hora"].encode()
    if _digest(text, [content[begin:]]) != about["sha256"]:
        raise ValueError("its digest differs")
    data, specs = decode(text)
    tensors = [spec.allocate() for spec in specs]
    for tensor in tensors:
        _memory(tensor)[:] = content[begin : begin + tensor.nbytes]
        begin += tensor.nbytes
    found: dict[str, Any] = fill(data, tensors)
    return found
