"""Keeps a replaced storage while an operator in another thread may be reading it.

An operator releases the GIL, and holds no reference to the storage of its operand. Its thread stays
at the same Python instruction until the operator returns.
"""

from __future__ import annotations

import sys
import threading
import time
from types import CodeType
from typing import NamedTuple

import torch

from hora._internal.kernel_files import read_kernel_file

_Position = tuple[CodeType, int]  # a function, and the offset of an instruction

# A thread that sleeps at the same instruction after this time does not run an operator.
_GRACE_PERIOD_S = 1.0


class _Retired(NamedTuple):
    storage: torch.UntypedStorage
    replaced_at: float
    readers: dict[int, _Position]  # by thread identifier


_retired: list[_Retired] = []


def possible_readers() -> dict[int, _Position]:
    """Returns the position of each other thread, unless it waits for a condition or an event."""
    frames = sys._current_frames()
    del frames[threading.get_ident()]
    waiting = threading.Condition.wait.__code__
    return {i: (each.f_code, each.f_lasti) for i, each in frames.items() if each.f_code != waiting}


def set_data(tensor: torch.Tensor, data: torch.Tensor) -> None:
    """Sets ``tensor.data``, and keeps the old storage if another thread may be reading it."""
    storage = tensor.untyped_storage()
    tensor.data = data
    if readers := possible_readers():
        _retired.append(_Retired(storage, time.monotonic(), readers))


def release_retired_storages() -> bool:
    """Frees the storages that no thread reads any more. Returns whether there were any."""
    if not _retired:
        return False
    positions = possible_readers()
    running = _running_threads()
    now = time.monotonic()
    for each in _retired:
        is_old = now - each.replaced_at > _GRACE_PERIOD_S
        for thread, position in list(each.readers.items()):
            if positions.get(thread) != position or (is_old and thread not in running):
                del each.readers[thread]
    count = len(_retired)
    _retired[:] = [each for each in _retired if each.readers]
    return len(_retired) < count


def _running_threads() -> set[int | None]:
    running = set()
    for thread in threading.enumerate():
        fields = read_kernel_file(f"/proc/self/task/{thread.native_id}/stat")  # empty once it ends
        if fields and not fields.rpartition(") ")[2].startswith("S"):
            running.add(thread.ident)
    return running
