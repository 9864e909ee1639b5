"""The events of a process group in the PyTorch profiler and in hora's timeline."""

from __future__ import annotations

import functools
import itertools
import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import torch

from hora import _core
from hora._internal.service_thread import asynchronous_signals_blocked
from hora.config.parsers import marks_cycles, rank_path, timeline_path
from hora.torch.distributed.methods import METHODS, inputs_of

_timeline_numbers = itertools.count()


def begin_event(backend: str, method: str, arguments: tuple[Any, ...]) -> Callable[[], None]:
    """Begins a profiler event such as "hora:all_reduce". Returns the function that ends it."""
    autograd: Any = torch.autograd
    title = f"{backend}:{METHODS[method].event or _core.method_names(method)[1]}"
    event = autograd._record_function_with_args_enter(title, *inputs_of(method, arguments))
    ended: torch.futures.Future[None] = torch.futures.Future()
    torch.ops.profiler._call_end_callbacks_on_jit_fut._RecordFunction(event, ended)
    return lambda: _end_thread(os.getpid()).submit(ended.set_result, None).result()


@functools.cache
def _end_thread(pid: int) -> ThreadPoolExecutor:
    """Returns the thread that ends the events of process ``pid``.

    The profiler shows an event as asynchronous, like Gloo's, only if another thread ends it.
    """
    executor = ThreadPoolExecutor(1, "hora-profiler")
    with asynchronous_signals_blocked():
        executor.submit(lambda: None)  # starts the thread
    return executor


def start_timeline(group: int, global_rank: int) -> None:
    """Starts the timeline of the engine's ``group`` if ``HORA_TIMELINE`` names a file.

    For ``trace.json``, rank 1 writes the first group that it joins to ``trace.group0.rank1.json``.
    """
    if (path := timeline_path(os.environ, 0)) is not None:
        path = path.with_name(f"{path.stem}.group{next(_timeline_numbers)}{path.suffix}")
        _core.start_timeline(str(rank_path(path, global_rank)), marks_cycles(os.environ), group)
