"""Shares init errors among the ranks that one launcher process has started on this host.

A rank with wrong variables looks for the wrong job, store or directory and cannot reach the ranks
that wait for it. All ranks of a host still have the same parent: slurmstepd, an mpirun daemon or
torchrun. This store is named after that parent and kept in a local directory. It is disabled if the
parent may have started several jobs, because a long wait is better than failing a healthy job.
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
import os
import select
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path

from hora.errors import UsageError
from hora.membership.processes import ancestors, machine_id, start_ticks
from hora.membership.rendezvous.file_store import RENDEZVOUS_DIR, FileStore

_ROOT = "/tmp"  # Local to the host, unlike home directories.
# A process with one of these names runs the ranks of exactly one job or job step.
_SINGLE_JOB_DAEMONS = (
    "slurmstepd", "orted", "mpirun", "mpiexec", "mpirun.openmpi", "mpiexec.openmpi", "orterun",
    "prterun",
)  # fmt: skip
_PERSISTENT_DAEMONS = ("prte", "prted")  # These may serve several jobs.
_TORCHRUN = ("torchrun", "torch.distributed.run", "torch.distributed.launch")


class LocalErrorStore:
    """An error store for the children of one launcher process. Thread-safe.

    If its directory is unusable, the store does nothing and raises nothing. Waiting ranks share a
    FIFO in that directory. A rank that publishes an error writes a byte to it, which no rank reads,
    so the byte wakes all of them.
    """

    def __init__(self, parent_pid: int, attempt: str = "0") -> None:
        """A ``parent_pid`` of 0 disables the store. ``attempt`` distinguishes restarts."""
        self._files: FileStore | None = None
        self._lock = threading.Lock()  # Guards the next two fields.
        self._is_cancelled = False
        self._cancel_fd: int | None = None  # An eventfd, while a thread waits.
        if parent_pid <= 1:
            return
        with contextlib.suppress(UsageError, OSError):
            parent = f"{machine_id()}/{parent_pid}/{start_ticks(parent_pid)}/{attempt}"
            name = f"local-{hashlib.sha256(parent.encode()).hexdigest()[:32]}"
            directory = Path(_ROOT, f"hora-{os.geteuid()}")
            self._fifo = directory / f"{name}.fifo"
            self._files = FileStore(name, {RENDEZVOUS_DIR: str(directory)}, 0)
            _remove_unused_fifos(self._fifo)

    @property
    def is_enabled(self) -> bool:
        """Whether the store can hold errors."""
        return self._files is not None

    @classmethod
    def for_daemon(cls) -> LocalErrorStore:
        """Returns the store of the nearest srun or mpirun daemon among the ancestors."""
        for process in ancestors():
            if process.name in _PERSISTENT_DAEMONS:
                break
            if process.name in _SINGLE_JOB_DAEMONS or process.name.startswith("hydra_"):
                return cls(process.pid)
        return cls(0)

    @classmethod
    def for_torchrun(cls, attempt: str) -> LocalErrorStore:
        """Returns the store of the parent, if that is torchrun itself.

        Any other program that calls torch's ``elastic_launch`` may start several jobs.
        """
        parent = next(ancestors(), None)
        return cls(parent.pid if parent and _is_torchrun(parent.argv) else 0, attempt)

    def check_same_job(self, job: str) -> None:
        """Raises UsageError if a sibling rank that is still waiting passed a different ``job``."""
        first = job
        with contextlib.suppress(UsageError, OSError):
            first = self._files.set_default("first", job) if self._files else job
        if first != job:
            raise UsageError(
                f"rendezvous mismatch: this rank uses {job}, but another rank that the same "
                f"launcher started on this host uses {first}. All ranks must use the same values"
            )

    def publish_error(self, message: str) -> None:
        """Publishes why this rank will not join."""
        with contextlib.suppress(UsageError, OSError):
            if self._files:
                self._files.publish_error(message)
                with _open_descriptor(self._fifo, os.O_WRONLY) as fifo:  # Fails if no rank waits.
                    os.write(fifo, b"!")

    def error(self) -> str:
        """Returns a published error, or ""."""
        with contextlib.suppress(UsageError, OSError):
            if self._files:
                return self._files.error()
        return ""

    def wait_for_error(self) -> str:
        """Blocks until an error is published, and returns it. Returns "" if cancelled.

        Requires ``is_enabled``. Raises OSError if the directory has become unusable.
        """
        with self._lock:
            if self._is_cancelled:
                return ""
            self._cancel_fd = cancel_fd = os.eventfd(0)
        try:
            with contextlib.suppress(FileExistsError):
                os.mkfifo(self._fifo, 0o600)
            with _open_descriptor(self._fifo, os.O_RDWR) as fifo:
                if not self.error():
                    poller = select.poll()
                    for descriptor in (fifo, cancel_fd):
                        poller.register(descriptor, select.POLLIN)
                    poller.poll()
        finally:
            with self._lock:
                self._cancel_fd = None
            os.close(cancel_fd)
            self._fifo.unlink(missing_ok=True)  # All ranks have joined, or the job has failed.
        return "" if self._is_cancelled else self.error()

    def cancel_wait(self) -> None:
        """Ends the present or next ``wait_for_error``."""
        with self._lock:
            self._is_cancelled = True
            if self._cancel_fd is not None:
                os.eventfd_write(self._cancel_fd, 1)

    def clear(self) -> None:
        """Removes what ``check_same_job`` has written."""
        if self._files:
            self._files.clear()


@contextlib.contextmanager
def _open_descriptor(path: Path, flags: int) -> Iterator[int]:
    descriptor = os.open(path, flags | os.O_NONBLOCK | os.O_NOFOLLOW)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def _remove_unused_fifos(own: Path) -> None:
    """Removes the FIFOs that killed ranks of other jobs have left."""
    for path in own.parent.glob("local-*.fifo"):
        if path != own and not _has_reader(path):  # A sibling may be about to open ``own``.
            path.unlink(missing_ok=True)


def _has_reader(fifo: Path) -> bool:
    try:
        with _open_descriptor(fifo, os.O_WRONLY):
            return True
    except OSError as error:
        return error.errno != errno.ENXIO


def _is_torchrun(argv: Sequence[str]) -> bool:
    """Returns whether ``argv`` runs torchrun: directly, as a Python script, or with ``-m``."""
    for index, argument in enumerate(argv):
        if os.path.basename(argument) == _TORCHRUN[0]:
            return True
        if argument == "-m":
            return any(module in _TORCHRUN for module in argv[index + 1 : index + 2])
        if index and not argument.startswith("-"):
            return False  # Another script.
    return False
