"""Makes a rank's topology available to its worker processes, such as DataLoader workers.

The rank writes its topology to shared memory. A forked worker inherits the mapping; a spawned
worker finds it among the file descriptors of its ancestors. A worker may therefore start before the
group forms, and it sees the new topology after the rank has joined another group.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import struct
import sys
from collections.abc import Iterator
from multiprocessing import current_process, parent_process
from typing import NamedTuple

from hora import _core
from hora._internal.memfd import memfd_create
from hora._internal.worker_commands import is_worker_command
from hora.errors import HoraError
from hora.membership.launchers import horarun

_MEMFD_NAME = "hora-place"
_LAYOUT = struct.Struct("6i")  # The topology; all zeros while the rank is in no group.

_writer_pid = 0  # The PID of the rank that owns `_memory`.
_memory: mmap.mmap | None = None
_cached: _core.Topology | None = None  # The last topology in `_memory` that was not all zeros.
_expected: _core.Topology | None = None  # Only before this process joins its first group.


def expect_topology(topology: tuple[int, ...]) -> None:
    """Sets the result of ``current_topology`` for a process that runs its setup code alone."""
    global _expected  # noqa: PLW0603
    _expected = _core.Topology(*topology)


def is_topology_expected() -> bool:
    """Returns whether this process has called ``expect_topology``, and joined no group since."""
    return _expected is not None


def publish_topology(topology: tuple[int, ...]) -> None:
    """Publishes the topology of the group that this process has joined."""
    global _cached, _expected, _memory, _writer_pid  # noqa: PLW0603
    _expected = None
    if _memory is None or _writer_pid != os.getpid():
        _writer_pid, _memory = os.getpid(), _new_memory()
    _memory[:] = _LAYOUT.pack(*topology)
    _cached = _core.Topology(*topology)


def clear_topology() -> None:
    """Records that this process has left its group. Does nothing in a worker."""
    global _cached  # noqa: PLW0603
    if _memory is not None and _writer_pid == os.getpid():
        _memory[:] = bytes(_LAYOUT.size)
        _cached = None


def has_topology() -> bool:
    """Returns whether this process or its parent rank is in a group."""
    return _core.is_initialized() or _parent_topology() is not None


def current_topology() -> _core.Topology:
    """Returns the topology of this process or of its parent rank.

    Raises ``NotInitializedError``.
    """
    # Unlike the core's topology, the published one is by real hosts; see ``Bootstrap.hosts``.
    own = _cached if _core.is_initialized() else _expected
    return _parent_topology() or own or _core.topology()


def is_worker() -> bool:
    """Returns whether this process is a worker of a rank, and must not join a group itself.

    A worker of a one-rank job may form its own group, unless horarun has started that job.
    """
    if parent := _parent_topology():
        return parent.size > 1 or horarun.VARIABLE in os.environ
    return hasattr(current_process(), "_inheriting")  # Spawn is re-importing the main module.


def _parent_topology() -> _core.Topology | None:
    global _cached, _memory  # noqa: PLW0603
    if _core.is_initialized() or _writer_pid == os.getpid():
        return None
    if _memory is None and (parent_process() or is_worker_command(sys.orig_argv)):
        _memory = _memory_of_parent()
    if _memory is not None:
        topology = _LAYOUT.unpack(_memory[:])
        if any(topology):
            _cached = _core.Topology(*topology)
    return _cached


def _new_memory() -> mmap.mmap:
    try:
        file = memfd_create(_MEMFD_NAME)
    except OSError:  # A sandbox forbids memfd_create. Only forked workers will see the topology.
        return mmap.mmap(-1, _LAYOUT.size)
    try:
        os.ftruncate(file, _LAYOUT.size)
        return mmap.mmap(file, _LAYOUT.size)  # mmap duplicates the descriptor.
    finally:
        os.close(file)


class Ancestor(NamedTuple):
    """An ancestor process. The kernel truncates ``name`` to 15 characters."""

    pid: int
    name: str
    argv: tuple[str, ...]


def ancestors() -> Iterator[Ancestor]:
    """Yields the parent and then its ancestors. Stops before process 1 or an unreadable process."""
    return map(Ancestor._make, _core.ancestors(os.getppid()))


def _memory_of_parent() -> mmap.mmap | None:
    """Maps the memory of the nearest ancestor that is not a worker. Returns None if it has none.

    Raises HoraError if access is denied: a worker that assumed size 1 would read the whole dataset.
    """
    for ancestor in ancestors():
        directory = f"/proc/{ancestor.pid}/fd"
        try:
            files = os.listdir(directory)
        except PermissionError as error:
            raise HoraError(
                f"this worker cannot determine the rank of its parent process {ancestor.pid}: "
                f"{error.strerror} for {directory}"
            ) from None
        except (FileNotFoundError, ProcessLookupError):  # The process has exited.
            break
        for name in files:
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # The fd was closed.
                if os.readlink(f"{directory}/{name}").startswith(f"/memfd:{_MEMFD_NAME} "):
                    with open(f"{directory}/{name}", "rb") as file:
                        return mmap.mmap(file.fileno(), _LAYOUT.size, access=mmap.ACCESS_READ)
        if not is_worker_command(ancestor.argv):
            break
    return None
