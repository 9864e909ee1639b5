"""Makes single system calls of this process fail, with strace."""

from __future__ import annotations

import collections
import contextlib
import errno
import os
import re
import select
import shutil
import subprocess
import tempfile
import threading
from collections.abc import Callable, Iterator
from typing import NamedTuple

import pytest

needs_strace = pytest.mark.skipif(
    not shutil.which("strace") or os.geteuid() != 0, reason="needs strace and root"
)
# Python ignores some errors of lseek and ioctl, and a failed close would leak its descriptor.
_FILE_CALLS = "%file,%%stat,getdents64,read,write,fsync,fchmod,fchown,fallocate,ftruncate"


class Fault(NamedTuple):
    """The failure of a thread's ``count``-th call of a kind."""

    call: str
    count: int
    error: str
    is_in_caller: bool  # the thread is the one that calls the function

    @property
    def number(self) -> int:
        return getattr(errno, self.error)

    def injected(self) -> contextlib.AbstractContextManager[list[str]]:
        """Returns a context in which the fault occurs."""
        # With -f, the fault also occurs in other threads, such as the one that reads for xdist.
        option = f"-einject={self.call}:error={self.error}:when={self.count}"
        return _traced(option) if self.is_in_caller else _traced("-f", option)


def faults_of(function: Callable[[], object], folder: object) -> list[Fault]:
    """Calls the function. Returns ENOSPC, EDQUOT and EIO for each of its calls in ``folder``."""
    with _traced("-f") as lines:
        function()
    counts: collections.Counter[tuple[str, ...]] = collections.Counter()
    faults = []
    for line in lines:
        if match := re.match(r"(\d+) +(\w+)\(", line):
            counts[match.groups()] += 1
            if str(folder) in line:
                count, is_own = counts[match.groups()], int(match[1]) == threading.get_native_id()
                assert is_own or match[2] != "read", line
                faults += [Fault(match[2], count, x, is_own) for x in ("ENOSPC", "EDQUOT", "EIO")]
    assert faults
    return faults


@contextlib.contextmanager
def _traced(*options: str) -> Iterator[list[str]]:
    """Yields a list that receives the trace at the end."""
    lines: list[str] = []
    with tempfile.NamedTemporaryFile("r") as log:
        argv = ["strace", "-y", f"-o{log.name}", f"-etrace={_FILE_CALLS}", *options]
        argv.append(f"-p{threading.get_native_id()}")
        with subprocess.Popen(argv, stderr=subprocess.PIPE) as tracer:
            try:
                select.select([tracer.stderr], [], [])  # a read of "attached" would be counted
                yield lines
            finally:
                tracer.terminate()
                tracer.wait()
            assert b"attached" in tracer.stderr.read()
        lines += log
