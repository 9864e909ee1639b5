"""The lock that reserves a checkpoint directory for one job.

Each rank holds a shared POSIX lock on one byte of the file ``.lock``, at an offset that identifies
its job. The directory therefore stays reserved while any rank is alive, and a lock on any other
byte belongs to another job. The kernel releases the locks of a process that dies.
"""

from __future__ import annotations

import fcntl
import os
import secrets
import struct
from pathlib import Path

from hora._internal.script_warnings import warn
from hora.errors import UsageError

_FLOCK = struct.Struct("hhqqi4x")  # struct flock: type, whence, start, length, pid


class DirectoryLocks:
    """The locks of this process. POSIX locks belong to a process, so there is one instance.

    Attributes:
        job: The offset that identifies this job; 0 until the ranks have agreed on one.
    """

    def __init__(self) -> None:
        self.job = 0
        self._descriptors: dict[Path, int | None] = {}  # None if locking is impossible

    def acquire(self, directory: Path) -> None:
        """Locks a directory. Idempotent. Raises ``UsageError`` if another job holds the lock."""
        if directory in self._descriptors:
            return
        self.job = self.job or new_job_offset()
        fd = None
        other = None
        try:
            fd = os.open(directory / ".lock", os.O_RDONLY | os.O_CREAT, 0o666)
            fcntl.lockf(fd, fcntl.LOCK_SH | fcntl.LOCK_NB, 1, self.job)
            other = _find_holder(fd, 0, self.job) or _find_holder(fd, self.job + 1, 0)
        except OSError as error:
            warn(
                f"keep_in: cannot lock {directory} ({error.strerror}). Make sure that no other job "
                "uses this directory",
            )
        self._descriptors[directory] = fd
        if other:
            self.release(directory)
            raise UsageError(
                f"keep_in: {directory} is in use by another job ({other}). Stop that job or use "
                "another directory"
            )

    def release(self, directory: Path) -> None:
        """Unlocks a directory, if this process has locked it."""
        if (fd := self._descriptors.pop(directory, None)) is not None:
            os.close(fd)


def new_job_offset() -> int:
    """Returns a random positive offset. It fits the 32-bit offsets of some network file systems."""
    return 1 + secrets.randbits(30)


def _find_holder(fd: int, start: int, length: int) -> str | None:
    """Describes another process that has locked a byte of the range; length 0 is unbounded."""
    query = _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, start, length, 0)
    kind, _, _, _, pid = _FLOCK.unpack(fcntl.fcntl(fd, fcntl.F_GETLK, query))
    if kind == fcntl.F_UNLCK:
        return None
    return f"process {pid}" if pid > 0 else "on another host"


directory_locks = DirectoryLocks()
