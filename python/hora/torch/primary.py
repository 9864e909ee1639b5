"""Printing, saving and loading on rank 0 only."""

from __future__ import annotations

import builtins
import contextlib
import io
import json
import os
import tempfile
from typing import IO, Any

import torch

from hora import runtime
from hora._internal.script_warnings import warn
from hora.frameworks.objects import broadcast_bytes
from hora.torch.operations.broadcasts import broadcast_
from hora.torch.serialization import cuda_tensors_on_own_gpu

__all__ = ["is_primary", "load_from_primary", "print_rank0", "save_on_primary"]

FileLike = str | os.PathLike[str] | IO[bytes]

_SAFETENSORS = ".safetensors"  # torch.load recognizes this format only by the name of the file
_NAME_PREFIX_LENGTH = 50  # keeps the name of a temporary file within the limit of 255 bytes


def is_primary() -> bool:
    """Returns whether this is rank 0. Raises ``NotInitializedError`` before ``init()``."""
    return runtime.rank() == 0


def print_rank0(*values: object, **options: Any) -> None:
    """Calls ``print`` with ``flush=True`` on rank 0. Does nothing on other ranks."""
    if is_primary():
        print(*values, **{"flush": True, **options})


def save_on_primary(
    obj: Any, path: FileLike | None = None, *args: Any, f: FileLike | None = None, **kwargs: Any
) -> bool:
    """Calls ``torch.save`` on rank 0 and returns whether this rank saved. Other ranks do not wait.

    The function takes the arguments of ``torch.save``; ``path`` is another name for ``f``. Errors
    of ``torch.save`` are raised on rank 0 only. Read the file with ``load_from_primary``.

    The write to a path is atomic: a temporary file in the same directory is renamed, so a crash
    leaves the previous checkpoint intact. Unlike ``torch.save``, it replaces a symbolic link, and
    keeps the file to which the link has pointed.

    Only rank 0 should open a file for this call. Another rank that has opened one gets a warning,
    because it may have truncated what rank 0 has written.
    """
    target = path if f is None else f
    if target is None or (path is not None and f is not None):
        raise TypeError("save_on_primary: give the file exactly once, as f or as path")
    if not is_primary():
        _warn_if_opened(target)
        return False
    if isinstance(target, str | os.PathLike) and not _is_special_file(target):
        _save_atomically(obj, os.path.abspath(target), args, kwargs)
    else:
        torch.save(obj, target, *args, **kwargs)
    return True


def load_from_primary(f: FileLike | None, *args: Any, **kwargs: Any) -> Any:
    """Returns the result of ``torch.load`` on every rank, for a file that only rank 0 reads.

    Collective. The function takes the arguments of ``torch.load``. Rank 0 broadcasts the bytes of
    ``f``, so the hosts need no shared file system, and all ranks get what ``save_on_primary`` has
    saved last. The other ranks ignore their ``f``, which may be None. Each rank then loads the
    bytes with its own further arguments. CUDA tensors arrive on each rank's own GPU, as they do in
    ``broadcast_object``. ``mmap`` has no effect.

    Raises:
        OSError: Rank 0 cannot read the file, for example ``FileNotFoundError``. Every rank raises
            this error, and also the errors of ``torch.load`` for invalid contents.
    """
    content, is_safetensors = _broadcast_file(f)
    kwargs["mmap"] = False
    if is_safetensors:
        with tempfile.NamedTemporaryFile(suffix=_SAFETENSORS) as copy:
            copy.write(content.getbuffer())
            copy.flush()
            return torch.load(copy.name, *args, **kwargs)
    with cuda_tensors_on_own_gpu():
        result = torch.load(content, *args, **kwargs)
    if is_primary() and isinstance(f, io.IOBase) and f.seekable():
        # A file in PyTorch's legacy format may hold further objects.
        f.seek(content.tell() - content.getbuffer().nbytes, os.SEEK_CUR)
    return result


def _is_special_file(path: str | os.PathLike[str]) -> bool:
    """Returns whether ``path`` is, for example, a device or a pipe, which a rename would delete."""
    return os.path.exists(path) and not (os.path.isfile(path) or os.path.isdir(path))


def _save_atomically(obj: Any, path: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
    directory, name = os.path.split(path)
    temporary = os.path.join(directory, f".{name[:_NAME_PREFIX_LENGTH]}.{os.urandom(4).hex()}")
    try:
        with open(temporary, "xb") as file:
            torch.save(obj, file, *args, **kwargs)
            file.flush()
            os.fsync(file.fileno())
        os.replace(temporary, path)
    except BaseException:
        with contextlib.suppress(OSError):
            os.unlink(temporary)
        raise


def _warn_if_opened(target: FileLike) -> None:
    """Warns if ``target`` is a regular file that this rank has opened."""
    name = None if isinstance(target, os.PathLike) else getattr(target, "name", None)
    if isinstance(name, str | os.PathLike) and os.path.isfile(name):
        warn(
            f"save_on_primary: rank {runtime.rank()} has opened '{name}', but only rank 0 writes. "
            "If both have the same file, opening it can erase what rank 0 has written. Pass the "
            "path instead, or open and save the file under 'if hvd.is_primary():'",
            RuntimeWarning,
        )


def _broadcast_file(f: Any) -> tuple[io.BytesIO, bool]:
    """Returns the bytes of rank 0's file, and whether its name is that of a safetensors file.

    If rank 0 cannot read the file, every rank raises that error.
    """
    content = io.BytesIO()
    failure: Exception | None = None
    header: dict[str, Any] = {}
    if is_primary():
        try:
            is_path = isinstance(f, str | os.PathLike)
            with open(f, "rb") if is_path else contextlib.nullcontext(f) as file:
                content = io.BytesIO(file.read())
            header["size"] = content.getbuffer().nbytes
            header["is_safetensors"] = is_path and os.fspath(f).endswith(_SAFETENSORS)
        except Exception as error:  # report any failure, or the other ranks would hang
            failure = error
            header = {"error": _describe_error(error)}
    header = json.loads(broadcast_bytes(lambda: json.dumps(header, default=str).encode(), 0))
    if failure is not None:
        raise failure
    if "error" in header:
        name, *arguments = header["error"]
        raise getattr(builtins, name)(*arguments)
    if not is_primary():
        content = io.BytesIO(bytes(header["size"]))
    if header["size"]:
        broadcast_(torch.frombuffer(content.getbuffer(), dtype=torch.uint8), 0)
    return content, header["is_safetensors"]


def _describe_error(error: Exception) -> list[Any]:
    """Returns the name and the arguments of a built-in exception that represents ``error``."""
    if isinstance(error, OSError) and error.errno:  # the number selects the subclass
        return ["OSError", error.errno, f"{error.strerror} on rank 0", error.filename]
    kinds = (OSError, ValueError, TypeError, AttributeError, EOFError, MemoryError)
    kind = next((each for each in kinds if isinstance(error, each)), RuntimeError)
    return [kind.__name__, f"load_from_primary: rank 0 cannot read the file: {error}"]
