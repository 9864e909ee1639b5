"""The bootstrap store in files, for ranks that mpirun or srun has started.

The files are in a directory that all hosts share and only its owner can enter. They exist from the
start of a job until its rendezvous completes.
"""

from __future__ import annotations

import atexit
import contextlib
import json
import os
import secrets
import stat
import sys
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, TypeVar

from hora.errors import HoraError, UsageError
from hora.membership.processes import machine_id, start_ticks
from hora.membership.rendezvous.bootstrap_store import (
    NO_REPLY,
    BootstrapStore,
    PeerReportedError,
    RankRecord,
)

_T = TypeVar("_T")

RENDEZVOUS_DIR = "HORA_RENDEZVOUS_DIR"
_USE_ANOTHER = f"set {RENDEZVOUS_DIR} to use another directory"
_REPLY, _RECORD = "meet", "rank"
_FIRST_POLL_S = 0.02
_MAX_POLL_S = 0.25
_WARN_AFTER_S = 3.0
_MAX_FILE_BYTES = 1 << 20
_ERROR_LIFETIME_S = 60.0  # An error file outlives its writer, so that late ranks see it.
_START_SKEW_S = 1.0  # The ranks of one job start within about this time on a host.


class FileStore(BootstrapStore):
    """A ``BootstrapStore`` with one JSON file per entry, named "JOB.KEY".

    Each file names its writer, and files of dead processes are ignored. The files of this process
    are removed by ``clear`` or at exit. Raises UsageError for a directory or file that other users
    could have written, and HoraError when a wait times out.

    A shared file system has no notifications, so the waits poll. Only rank 0 reads the records. If
    the launcher says which ranks share a host, only the first rank of each host writes one.
    """

    def __init__(
        self,
        job: str,
        environ: Mapping[str, str],
        timeout: float,
        local_error: Callable[[], str] = str,
    ) -> None:
        self._directory = _open_directory(environ)
        super().__init__(timeout, local_error)
        self._job = job
        self._written: list[Path] = []
        self._has_warned = False
        self._owner_pid = os.getpid()
        atexit.register(self.clear)
        self._remove_stale_files()

    def gather(self, own: RankRecord, size: int) -> list[RankRecord]:
        """Waits until the records cover ``size`` ranks."""
        records = {own.rank: own}  # A record counts even if its file has been removed since.

        def arrived() -> int:
            return sum(record.local_size or 1 for record in records.values())

        def poll() -> list[RankRecord] | None:
            for path in self._directory.glob(f"{self._job}.{_RECORD}-*"):
                if (fields := _read(path)) is not None:
                    record = RankRecord.from_json(fields["words"])
                    records[record.rank] = record
            return [records[rank] for rank in sorted(records)] if arrived() >= size else None

        def pending() -> str:
            text = f"only {arrived()} of {size} ranks have arrived"
            hosts = (records[rank] for rank in sorted(records))
            names = ", ".join(f"{host.local_size} on {host.host_name}" for host in hosts)
            return f"{text} ({names})" if own.local_size else text

        return [own] if own.local_size == size else self._wait_until(poll, pending)

    def reply(self, text: str) -> None:
        """Writes the file of the reply."""
        self.set(_REPLY, text)

    def request(self, own: RankRecord, size: int) -> str:
        """Writes the record if rank 0 needs it, and waits for the file of the reply."""
        if own.local_rank == 0 and own.local_size != size:
            self.set(f"{_RECORD}-{own.rank}", own.to_json())
        text = self._wait_until(lambda: self.get(_REPLY), lambda: NO_REPLY)
        if message := self.error():  # Rank 0 may have closed the endpoint again.
            raise PeerReportedError(message)
        return text

    def set(self, key: str, value: str) -> None:
        """Writes the file. Raises UsageError if a live process on this host has written it."""
        _write(self._path(key), {"words": value})
        self._written.append(self._path(key))

    def get(self, key: str) -> str | None:
        """Reads the file."""
        os.listdir(self._directory)  # Without this, NFS serves its cached lookup for 30 s.
        fields = _read(self._path(key))
        return None if fields is None else str(fields["words"])

    def set_default(self, key: str, value: str) -> str:
        """Sets ``key`` unless a live process has done so. Returns the resulting value."""
        for _ in range(2):  # Two processes may both find no file, but only one write succeeds.
            if (existing := self.get(key)) is not None:
                return existing
            with contextlib.suppress(UsageError):
                self.set(key, value)
                break
        return value

    def publish_error(self, message: str) -> None:
        """Writes a file that is valid for a minute. Later jobs on this host ignore it."""
        path = self._path(f"problem-{secrets.token_hex(8)}")
        _write(path, {"words": message, "at": time.clock_gettime(time.CLOCK_BOOTTIME)})

    def clear(self) -> None:
        """Removes the files of this process. Does nothing in a forked child."""
        if os.getpid() == self._owner_pid:
            for path in self._written:
                path.unlink(missing_ok=True)
            self._written.clear()
        atexit.unregister(self.clear)

    def _published_error(self) -> str:
        for path in self._directory.glob(f"{self._job}.problem-*"):
            fields = _read(path, accept_dead_writer=True)
            if fields is not None and not _is_from_earlier_job(fields):
                return str(fields["words"])
        return ""

    def _wait_until(self, poll: Callable[[], _T | None], pending: Callable[[], str]) -> _T:
        """Returns the first result of ``poll`` that is not None. ``pending`` describes the wait."""
        interval_s = _FIRST_POLL_S
        while (result := poll()) is None:
            if message := self.error():
                raise PeerReportedError(message)
            remaining_s = self._timeout - self._clock.now()
            if remaining_s <= 0:
                raise HoraError(
                    f"rendezvous timed out after {self._timeout:g} s: {pending()}. All hosts must "
                    f"share the directory {self._directory}; {_USE_ANOTHER}"
                )
            if self._timeout - remaining_s > _WARN_AFTER_S and not self._has_warned:
                self._has_warned = True
                message = f"hora: still waiting: {pending()}; timing out in {remaining_s:.0f} s"
                print(message, file=sys.stderr, flush=True)
            time.sleep(min(interval_s, remaining_s))
            interval_s = min(2 * interval_s, _MAX_POLL_S)
        return result

    def _remove_stale_files(self) -> None:
        """Removes expired errors and the files of killed ranks, for all jobs."""
        for path in self._directory.glob("local-*.first"):
            with contextlib.suppress(UsageError, OSError):
                if _read(path) is None:
                    path.unlink()
        errors = list(self._directory.glob("*.problem-*"))
        if not errors:
            return
        # The file server has its own clock, so take the current time from a new file.
        probe = self._directory / f"new-{secrets.token_hex(8)}.now"
        with contextlib.suppress(OSError):
            probe.touch(0o600, exist_ok=False)
            now = probe.lstat().st_mtime
            probe.unlink()
            for path in errors:
                if now - path.lstat().st_mtime > _ERROR_LIFETIME_S:
                    path.unlink()

    def _path(self, key: str) -> Path:
        return self._directory / f"{self._job}.{key}"


def _write(path: Path, fields: Mapping[str, Any]) -> None:
    """Writes a file atomically. Replaces a file that a dead process has left."""
    temporary = path.with_name(
        f"new-{secrets.token_hex(8)}.{path.name}"
    )  # Matches no reader's glob.
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC
    try:
        with os.fdopen(os.open(temporary, flags, 0o600), "w") as file:
            json.dump({"writer": _process_identity(), **fields}, file)
        try:
            os.link(temporary, path, follow_symlinks=False)  # Unlike rename, fails if it exists.
        except FileExistsError:
            existing = _read(path)
            if existing is not None and existing["writer"][0] == machine_id():
                raise UsageError(
                    f"{path} belongs to a job that is starting: two jobs have the same id; "
                    "set HORA_JOB_ID differently for each"
                ) from None
            os.replace(temporary, path)
    except OSError as error:
        raise UsageError(f"{error.filename}: {error.strerror}; {_USE_ANOTHER}") from error
    finally:
        temporary.unlink(missing_ok=True)


def _read(path: Path, accept_dead_writer: bool = False) -> dict[str, Any] | None:
    """Returns the fields of a file, or None if it does not exist or its writer is dead."""
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC | os.O_NONBLOCK)
    except FileNotFoundError:
        return None
    except OSError as error:
        raise UsageError(f"{path}: {error.strerror}") from error
    with os.fdopen(descriptor, "rb") as file:
        _check_private(path, os.fstat(descriptor), stat.S_ISREG)
        content = file.read(_MAX_FILE_BYTES)
    try:
        fields = json.loads(content)
        return None if _is_dead(fields["writer"]) and not accept_dead_writer else dict(fields)
    except (ValueError, KeyError, TypeError, RecursionError):
        raise UsageError(f"{path} was not written by this version of hora; remove it") from None


def _open_directory(environ: Mapping[str, str]) -> Path:
    """Creates the rendezvous directory if necessary and returns it. Raises UsageError."""
    configured = environ.get(RENDEZVOUS_DIR)
    home = environ.get("HOME") or os.path.expanduser("~")
    directory = Path(configured) if configured else Path(home) / ".cache" / "hora" / "jobs"
    try:
        directory.parent.mkdir(parents=True, exist_ok=True)
        with contextlib.suppress(FileExistsError):
            directory.mkdir(mode=0o700)
        _check_private(directory, directory.lstat(), stat.S_ISDIR)
    except UsageError as error:
        raise UsageError(f"{error}; {_USE_ANOTHER}") from None
    except OSError as error:
        raise UsageError(
            f"{directory}: {error.strerror}. The rendezvous needs a directory that all hosts "
            f"share; {_USE_ANOTHER}"
        ) from error
    return directory


def _check_private(path: Path, status: os.stat_result, is_kind: Callable[[int], bool]) -> None:
    if not is_kind(status.st_mode):
        raise UsageError(f"{path} is not a {'directory' if is_kind is stat.S_ISDIR else 'file'}")
    if status.st_uid != os.geteuid():
        raise UsageError(f"{path} belongs to user {status.st_uid}, not to you ({os.geteuid()})")
    if status.st_mode & 0o077:
        mode = stat.S_IMODE(status.st_mode)
        advice = "" if mode & stat.S_ISVTX else f" (chmod go= {path})"
        raise UsageError(f"{path} has mode {mode:04o}: other users can access it{advice}")


def _process_identity() -> list[Any]:
    pid = os.getpid()
    return [machine_id(), pid, start_ticks(pid)]


def _is_from_earlier_job(error: Mapping[str, Any]) -> bool:
    """Returns whether the error was published on this host before this process started."""
    started_s = start_ticks(os.getpid()) / os.sysconf("SC_CLK_TCK")
    is_local = error["writer"][0] == machine_id()
    return bool(is_local and error.get("at", 0) < started_s - _START_SKEW_S)


def _is_dead(writer: list[Any]) -> bool:
    """Returns whether the writer has exited. A writer on another host counts as alive."""
    machine, pid, started = writer
    return bool(machine == machine_id() and start_ticks(int(pid)) != started)
