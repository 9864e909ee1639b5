"""The user's processes, read from /proc. Every pid is that of this process's PID namespace."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

from hora.diagnosis.join_marker import marker_name


def read_file(pid: int, name: str) -> bytes:
    """Returns a file of /proc/PID. The result is empty if the process has ended or hides it."""
    try:
        return Path(f"/proc/{pid}/{name}").read_bytes()
    except OSError:
        return b""


def own_processes() -> dict[int, int]:
    """Maps each process of this user to the pid that it has in its own PID namespace."""
    found = {}
    for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
        users = _status(pid, b"Uid")
        if users[1:] and int(users[1]) == os.geteuid():
            found[pid] = _inner_pid(pid)
    return found


def lineage(pid: int) -> Iterator[int]:
    """Yields the process and then its ancestors, up to process 1, which may be a launcher."""
    while pid > 0:
        yield pid
        pid = int((_status(pid, b"PPid") or [b"0"])[0])


def is_stopped(pid: int) -> bool:
    """Returns whether a signal or a debugger has stopped the process."""
    return _status(pid, b"State")[:1] in ([b"T"], [b"t"])


def command_line(pid: int) -> str:
    """Returns the command line with the program's base name, or ""."""
    program, *arguments = (
        read_file(pid, "cmdline").decode(errors="replace").rstrip("\0").split("\0")
    )
    return " ".join([os.path.basename(program), *arguments])


def thread_names(pid: int) -> set[str]:
    """Returns the names of the process's threads."""
    with contextlib.suppress(OSError):
        threads = os.listdir(f"/proc/{pid}/task")
        return {
            read_file(pid, f"task/{each}/comm").decode(errors="replace")[:-1] for each in threads
        }
    return set()


def holds_socket(pid: int, inode: int) -> bool:
    """Returns whether the process has a descriptor of one of hora's sockets."""
    try:
        return f"socket:[{inode}]" in _open_files(pid)
    except PermissionError:  # A process with capabilities, for example, hides its descriptors.
        return not thread_names(pid).isdisjoint(["hora-reports", "hora-start"])
    except OSError:
        return False


def has_joined(pid: int) -> bool:
    """Returns whether the process is or has been a member of a group of hora."""
    with contextlib.suppress(OSError):
        return f"/memfd:{marker_name(_inner_pid(pid))} (deleted)" in _open_files(pid)
    return False


def _open_files(pid: int) -> Iterator[str]:
    for descriptor in os.listdir(f"/proc/{pid}/fd"):
        with contextlib.suppress(FileNotFoundError):
            yield os.readlink(f"/proc/{pid}/fd/{descriptor}")


def _inner_pid(pid: int) -> int:
    return int((_status(pid, b"NSpid") or [b"%d" % pid])[-1])


def _status(pid: int, field: bytes) -> list[bytes]:
    return read_file(pid, "status").partition(b"\n%s:" % field)[2].partition(b"\n")[0].split()
