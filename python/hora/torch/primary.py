"""Printing, saving and loading on rank 0 only."""

from __future__ import annotations

import io
import os
import shutil
import sys
import tarfile
import tempfile
from typing import IO, Any

import torch

from hora import _core, runtime
from hora._internal.script_warnings import warn
from hora.core.pending_checks import run_pending_checks
from hora.elastic.stages.replay import stages
from hora.torch.atomic_save import save_atomically
from hora.torch.broadcast_file import BroadcastFile, open_on_primary
from hora.torch.operations.devices import receiving_gpu
from hora.torch.serialization import cuda_tensors_on_own_gpu
from hora.torch.setup_files import load_in_setup

__all__ = ["is_primary", "load_from_primary", "print_rank0", "save_on_primary"]

FileLike = str | os.PathLike[str] | IO[bytes]

_SAFETENSORS = ".safetensors"  # torch.load recognizes this format only by the name of the file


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

    The function takes the arguments of ``torch.save``; ``path`` is another name for ``f``. The
    other ranks ignore them, so they may pass None. Errors are raised on rank 0 only. Read the file
    with ``load_from_primary``.

    The write to a path is atomic: a temporary file in the same directory is renamed, so a crash
    leaves the previous checkpoint intact. An existing file keeps its mode. Unlike ``torch.save``,
    the rename replaces a symbolic link, and keeps the file to which the link has pointed.

    A write-protected file, a full disk, an exhausted quota or an I/O error raises ``OSError``. Only
    if the file system cannot rename, or the directory is not writable, is the temporary file copied
    into the existing one. If the rename or the copy fails, the temporary file is kept, and the
    error names it.

    Only rank 0 should open a file for this call. Another rank that has opened one gets a warning,
    because it may have truncated what rank 0 has written.

    If GPU operations were aborted after they had returned, the call raises their error until the
    next ``init()``, and keeps the previous checkpoint.
    """
    run_pending_checks()
    _core.check_gpu_results()
    target = path if f is None else f
    if not is_primary():
        _warn_if_opened(target)
        return False
    if target is None or (path is not None and f is not None):
        raise TypeError("save_on_primary: give the file exactly once, as f or as path")
    if isinstance(target, str | os.PathLike):
        save_atomically(os.fsdecode(target), lambda file: _save(obj, file, args, kwargs))
    else:
        torch.save(obj, target, *args, **kwargs)
        _core.check_gpu_results()
    return True


def load_from_primary(f: FileLike | None, *args: Any, **kwargs: Any) -> Any:
    """Returns the result of ``torch.load`` on every rank, for a file that only rank 0 reads.

    Collective: all ranks must call it, so they must agree on a condition such as
    ``os.path.exists(path)``. Write ``if hvd.broadcast_object(os.path.exists(path))``.

    The function takes the arguments of ``torch.load``. Rank 0 broadcasts the bytes of ``f``, so the
    hosts need no shared file system, and all ranks get what ``save_on_primary`` has saved last. The
    other ranks ignore their ``f``, which may be None. Each rank loads the bytes with its own
    further arguments. CUDA tensors arrive on each rank's own GPU, as they do in
    ``broadcast_object``. ``mmap`` has no effect.

    A rank needs the memory that ``torch.load`` needs, and a buffer of at most 16 MiB. For a
    safetensors file or PyTorch's old tar format, it also writes a copy to its temporary directory.

    The call may precede an elastic function. Rank 0 then reads the file again for each process that
    joins the job. If that is impossible, or if a rank fails during the call, a process reads its
    own ``f``.

    Raises:
        OSError: Rank 0 cannot read the file, for example ``FileNotFoundError``. Every rank raises
            this error, and also the errors of ``torch.load`` for invalid contents.
    """
    kwargs["mmap"] = False
    if stages.is_in_setup:
        stages.has_optional_broadcasts = True
        with stages.optional_collectives():
            return load_in_setup(f, lambda file: _load(file, args, kwargs))
    with open_on_primary(f) as file:
        return _load(file, args, kwargs)


def _save(obj: Any, file: IO[bytes], args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
    """Calls ``torch.save``, whose zip writer hides a failed write behind "unexpected pos"."""
    handled = sys.exc_info()[1]  # the script may save in an except clause
    try:
        torch.save(obj, file, *args, **kwargs)
    except RuntimeError as error:
        if isinstance(error.__context__, OSError) and error.__context__ is not handled:
            raise error.__context__ from None
        raise
    _core.check_gpu_results()  # an abort may have ended the copies, and interrupts only one thread


def _load(f: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    if isinstance(f, BroadcastFile) and (suffix := _suffix_of_copy(f)):
        with tempfile.NamedTemporaryFile(suffix=suffix) as copy:
            shutil.copyfileobj(f, copy)
            copy.flush()
            return _load(copy.name, args, kwargs)
    if isinstance(f, BroadcastFile):
        buffered = io.BufferedReader(f)  # the legacy format reads each opcode of its pickle alone
        try:
            return _load(buffered, args, kwargs)
        finally:
            position = buffered.tell()
            buffered.detach().seek(position)
    if isinstance(f, str | os.PathLike) and os.fsdecode(f).endswith(_SAFETENSORS):
        # safetensors does not use PyTorch's deserializers, and reads "cuda" as cuda:0.
        location = args[0] if args else kwargs.get("map_location")
        if str(location).startswith("cuda") and torch.cuda.is_available():
            own = receiving_gpu()
            args, kwargs = (
                ((own, *args[1:]), kwargs) if args else ((), kwargs | {"map_location": own})
            )
    with cuda_tensors_on_own_gpu():
        return torch.load(f, *args, **kwargs)


def _suffix_of_copy(file: BroadcastFile) -> str | None:
    """Returns the suffix of a format that ``torch.load`` reads only from a file on disk."""
    if file.path.endswith(_SAFETENSORS):
        return _SAFETENSORS
    header = file.read(tarfile.BLOCKSIZE)
    file.seek(0)
    try:
        tarfile.TarInfo.frombuf(header, tarfile.ENCODING, "surrogateescape")
    except tarfile.HeaderError:
        return None
    return ".tar"


def _warn_if_opened(target: object) -> None:
    """Warns if ``target`` is a regular file that this rank has opened."""
    name = None if isinstance(target, os.PathLike) else getattr(target, "name", None)
    if isinstance(name, str | os.PathLike) and os.path.isfile(name):
        warn(
            f"save_on_primary: rank {runtime.rank()} has opened '{name}', but only rank 0 writes. "
            "If both have the same file, opening it can erase what rank 0 has written. Pass the "
            "path instead, or open and save the file under 'if hvd.is_primary():'",
            RuntimeWarning,
        )
