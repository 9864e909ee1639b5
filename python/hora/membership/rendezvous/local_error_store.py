"""Shares init errors among the ranks that one launcher process has started on this host.

A rank with wrong variables looks for the wrong job, store or directory and cannot reach the ranks
that wait for it. All ranks of a host still have the same parent: slurmstepd, an mpirun daemon or
torchrun. This store is named after that parent and kept in a local directory. It is disabled if the
parent may have started several jobs, because a long wait is better than failing a healthy job.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
from collections.abc import Sequence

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

    If its directory is unusable, the store does nothing and raises nothing.
    """

    def __init__(self, parent_pid: int, attempt: str = "0") -> None:
        """A ``parent_pid`` of 0 disables the store. ``attempt`` distinguishes restarts."""
        self._files: FileStore | None = None
        if parent_pid <= 1:
            return
        with contextlib.suppress(UsageError, OSError):
            parent = f"{machine_id()}/{parent_pid}/{start_ticks(parent_pid)}/{attempt}"
            name = f"local-{hashlib.sha256(parent.encode()).hexdigest()[:32]}"
            self._files = FileStore(name, {RENDEZVOUS_DIR: f"{_ROOT}/hora-{os.geteuid()}"}, 0)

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

    def error(self) -> str:
        """Returns a published error, or ""."""
        with contextlib.suppress(UsageError, OSError):
            if self._files:
                return self._files.error()
        return ""

    def clear(self) -> None:
        """Removes what ``check_same_job`` has written."""
        if self._files:
            self._files.clear()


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
