"""Who this process is: a member of a group, or a worker that a member has started.

A data loader's worker knows the numbers of its rank, so that it can take that rank's share. They
are in memory of the rank, which a forked worker inherits. Any other one looks for it at those who
have started it, so that it may be older than the group. When the rank goes on to another group, its
workers know that, too.
"""

from __future__ import annotations

import contextlib
import ctypes
import mmap
import os
import re
import struct
import sys
from collections.abc import Iterable
from multiprocessing import current_process, parent_process

from hora import _core
from hora.errors import HoraError
from hora.membership.launchers import horarun
from hora.membership.rendezvous.local_error_store import ancestors

__all__ = ["clear_topology", "has_topology", "is_worker", "current_topology", "publish_topology"]

_NAME = "hora-place"
_CLOSE_ON_EXEC = 1
_NUMBERS = struct.Struct("6i")  # of a topology; zeros: in no group
# What multiprocessing, its sibling with dill, and joblib run.
_OF_POOL = re.compile(r"from multiprocess(ing)?\.|([\w.]+\.)?loky\.backend\.")

_writer = 0  # the process whose numbers are in the memory
_memory: mmap.mmap | None = None
_known: _core.Topology | None = None  # what was there last, while the rank was in a group


def publish_topology(numbers: tuple[int, ...]) -> None:
    """This process has joined a group; ``numbers`` are those of its topology, for workers."""
    global _known, _memory, _writer  # noqa: PLW0603
    if _memory is None or _writer != os.getpid():
        _writer, _memory = os.getpid(), _new_memory()
    _memory[:] = _NUMBERS.pack(*numbers)
    _known = _core.Topology(*numbers)


def clear_topology() -> None:
    """It has left the group. Does nothing in a worker."""
    global _known  # noqa: PLW0603
    if _memory is not None and _writer == os.getpid():
        _memory[:] = bytes(_NUMBERS.size)
        _known = None


def has_topology() -> bool:
    """Whether ``current_topology`` would not raise."""
    return _core.is_initialized() or _of_parent() is not None


def current_topology() -> _core.Topology:
    """That of this process, or of the rank whose worker it is. Raises ``NotInitializedError``."""
    return _of_parent() or _core.topology()


def is_worker() -> bool:
    """Whether it is not for this process to join a group, but for the rank that has started it.

    A worker of a single process may form a group of its own, unless horarun waits for that process.
    """
    if parent := _of_parent():
        return parent.size > 1 or horarun.VARIABLE in os.environ
    return hasattr(current_process(), "_inheriting")  # runs the script's first lines once more


def _of_parent() -> _core.Topology | None:
    global _known, _memory  # noqa: PLW0603
    if _core.is_initialized() or _writer == os.getpid():
        return None
    if _memory is None and (parent_process() or _is_of_pool(sys.orig_argv)):
        _memory = _memory_of_parent()
    if _memory is not None:
        numbers = _NUMBERS.unpack(_memory[:])
        if any(numbers):
            _known = _core.Topology(*numbers)
    return _known


def _new_memory() -> mmap.mmap:
    # Not every Python has it in os.
    file = ctypes.CDLL(None).memfd_create(_NAME.encode(), _CLOSE_ON_EXEC)
    if file < 0:  # a sandbox forbids it: only forked workers see this
        return mmap.mmap(-1, _NUMBERS.size)
    try:
        os.ftruncate(file, _NUMBERS.size)
        return mmap.mmap(file, _NUMBERS.size)  # with a descriptor of its own
    finally:
        os.close(file)


def _memory_of_parent() -> mmap.mmap | None:
    """That of the nearest ancestor that is no worker itself; None as long as it has none.

    Raises HoraError where nobody can tell: a worker that took itself for alone would read all data.
    """
    for one in ancestors():
        folder = f"/proc/{one.pid}/fd"
        try:
            files = os.listdir(folder)
        except PermissionError as error:
            raise HoraError(
                f"this worker cannot see which rank process {one.pid} is, which has started it: "
                f"{error.strerror} for {folder}"
            ) from None
        except (FileNotFoundError, ProcessLookupError):  # ended meanwhile
            break
        for name in files:
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # or closed
                if os.readlink(f"{folder}/{name}").startswith(f"/memfd:{_NAME} "):
                    with open(f"{folder}/{name}", "rb") as file:
                        return mmap.mmap(file.fileno(), _NUMBERS.size, access=mmap.ACCESS_READ)
        if not _is_of_pool(one.words):
            break
    return None


def _is_of_pool(words: Iterable[str]) -> bool:
    """Whether this command line is a worker's, and not that of a program with its own purpose."""
    return any(map(_OF_POOL.match, words))
