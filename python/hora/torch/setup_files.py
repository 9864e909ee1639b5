"""Serves the files of ``load_from_primary`` to processes that join an elastic job.

A new process repeats the setup code, which precedes the elastic function. Rank 0 records the path
of each call in that code, so that it can read the file again.
"""

from __future__ import annotations

import collections
import contextlib
import os
from collections.abc import Callable
from typing import Any

from hora import runtime
from hora._internal.script_warnings import script_frames
from hora.elastic import arrival
from hora.errors import HoraError
from hora.frameworks.objects import allgather_object
from hora.membership import detect
from hora.membership.root_cause import RANK_LOST
from hora.torch.broadcast_file import NAME, open_on_primary

# The calls outside of elastic functions, which a new process repeats. See _identify_call.
_call_counts: collections.Counter[str] = collections.Counter()
_loaded_paths: dict[str, str] = {}  # on rank 0


def load_in_setup(f: Any, load: Callable[[Any], Any]) -> Any:
    """Returns ``load(file)`` in a process that may be new, while others are in an elastic call."""
    call = _identify_call()
    if runtime.rank() == 0 and isinstance(f, str | os.PathLike):
        _loaded_paths[call] = os.path.join(os.getcwd(), os.fsdecode(f))
    start = None
    with contextlib.suppress(AttributeError, OSError, ValueError):  # f is no seekable file
        start = f.tell()
    try:
        if arrival.request_file() or _agree_on_file(call)[0]:
            with open_on_primary(f) as file:
                return load(file)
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
    return load(f)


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


arrival.set_file_server(_serve_new_process)
