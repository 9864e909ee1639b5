"""Printing, saving and loading on rank 0 only."""

from __future__ import annotations

import collections
import contextlib
import io
import os
import shutil
import tempfile
from typing import IO, Any

import torch

from hora import runtime
from hora._internal.script_warnings import script_frames, warn
from hora.elastic import arrival
from hora.elastic.stages.replay import stages
from hora.errors import HoraError
from hora.frameworks.objects import allgather_object
from hora.membership import detect
from hora.membership.root_cause import RANK_LOST
from hora.torch.atomic_save import save_atomically
from hora.torch.broadcast_file import NAME, BroadcastFile, open_on_primary
from hora.torch.operations.devices import receiving_gpu
from hora.torch.serialization import cuda_tensors_on_own_gpu

__all__ = ["is_primary", "load_from_primary", "print_rank0", "save_on_primary"]

FileLike = str | os.PathLike[str] | IO[bytes]

_SAFETENSORS = ".safetensors"  # torch.load recognizes this format only by the name of the file

# The calls outside of elastic functions, which a new process repeats. See _identify_call.
_call_counts: collections.Counter[str] = collections.Counter()
_loaded_paths: dict[str, str] = {}  # on rank 0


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

    If the file system cannot rename, or the directory is not writable, the temporary file is copied
    into the existing one. If that fails, the temporary file is kept, and the error names it.

    Only rank 0 should open a file for this call. Another rank that has opened one gets a warning,
    because it may have truncated what rank 0 has written.
    """
    target = path if f is None else f
    if not is_primary():
        _warn_if_opened(target)
        return False
    if target is None or (path is not None and f is not None):
        raise TypeError("save_on_primary: give the file exactly once, as f or as path")
    if isinstance(target, str | os.PathLike):
        save_atomically(os.fsdecode(target), lambda file: torch.save(obj, file, *args, **kwargs))
    else:
        torch.save(obj, target, *args, **kwargs)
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

    A rank needs the memory that ``torch.load`` needs, and one block of at most 16 MiB. For a
    safetensors file, it also writes a copy to its temporary directory.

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
            return _load_in_setup(f, args, kwargs)
    with open_on_primary(f) as file:
        return _load(file, args, kwargs)


def _load(f: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    if isinstance(f, BroadcastFile) and f.path.endswith(_SAFETENSORS):
        with tempfile.NamedTemporaryFile(suffix=_SAFETENSORS) as copy:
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


def _load_in_setup(f: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Loads the file in a process that may be new, while the others wait in an elastic call."""
    call = _identify_call()
    if is_primary() and isinstance(f, str | os.PathLike):
        _loaded_paths[call] = os.path.join(os.getcwd(), os.fsdecode(f))
    start = None
    with contextlib.suppress(AttributeError, OSError, ValueError):  # f is no seekable file
        start = f.tell()
    try:
        if arrival.request_file() or _agree_on_file(call)[0]:
            with open_on_primary(f) as file:
                return _load(file, args, kwargs)
    except RANK_LOST:  # the next elastic call forms a new group
        if f is None or not detect.is_elastic():
            raise
        if start is not None:
            f.seek(start)
    if f is None:
        raise FileNotFoundError(
            f"load_from_primary: rank {runtime.rank()} has joined a running job, whose rank 0 "
            "cannot read the file of this call again. Pass a path on all ranks, or move the call "
            "into the elastic function"
        )
    return _load(f, args, kwargs)


def _identify_call() -> str:
    """Returns the lines of the script's stack, and how often they have made the call."""
    lines = " ".join(f"{each.f_code.co_name}:{each.f_lineno}" for each in script_frames())
    _call_counts[lines] += 1
    return f"{lines} #{_call_counts[lines]}"


def _agree_on_file(call: str | None) -> tuple[bool, str | None]:
    """Returns whether rank 0 provides the file, and its path if this rank has loaded it before.

    Collective. A new process passes its call, and a rank in an elastic call passes None.
    """
    calls = allgather_object(call, f"{NAME}.call", allow_pickle=False)
    path = _loaded_paths.get(next(filter(None, calls)))
    is_readable = call is not None or (path is not None and os.path.isfile(path))
    return allgather_object(is_readable, f"{NAME}.found", allow_pickle=False)[0], path


def _serve_new_process() -> None:
    """Takes part in the ``load_from_primary`` of a new process, and discards the bytes."""
    is_provided, path = _agree_on_file(None)
    if is_provided:
        try:
            with open_on_primary(path):
                pass
        except HoraError:
            raise
        except Exception:  # the new process raises the same error
            return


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


arrival.set_file_server(_serve_new_process)
