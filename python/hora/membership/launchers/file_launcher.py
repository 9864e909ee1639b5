"""The base class for mpirun and srun, whose ranks rendezvous through a shared directory."""

from __future__ import annotations

import contextlib
from abc import abstractmethod
from collections.abc import Mapping
from typing import ClassVar

from hora.errors import UsageError
from hora.membership.launcher_protocol import is_job_id
from hora.membership.launchers.launcher import Launcher
from hora.membership.rendezvous.file_store import FileStore
from hora.membership.rendezvous.local_error_store import LocalErrorStore
from hora.membership.rendezvous.rendezvous import Rendezvous
from hora.membership.topology import Bootstrap, RankTopology, single_rank_bootstrap

JOB_ID = "HORA_JOB_ID"


class FileLauncher(Launcher):
    """A launcher that only sets variables. Its ranks agree on an endpoint in a ``FileStore``."""

    numbering_hint: ClassVar[str]  # The option that numbers the ranks host by host.

    @abstractmethod
    def topology(self) -> RankTopology | None:
        """Returns the partial topology, or None if this process is not a rank.

        Raises UsageError if a variable is missing, invalid or contradicts another.
        """

    @staticmethod
    @abstractmethod
    def job_name(environ: Mapping[str, str]) -> str:
        """Returns a name that is unique to the job. Raises UsageError if there is none."""

    def _fallback_environ(self) -> Mapping[str, str]:
        """Returns the environment with the job id from a fallback variable, for error reports."""
        return self.environ

    def _check_job(self, job: str, local_errors: LocalErrorStore) -> None:
        """Raises UsageError if other local ranks of this launcher use a different ``job``."""

    def _check_numbering(self, topology: RankTopology) -> None:
        """Raises UsageError if the variables show that ranks are not numbered host by host."""

    def _connect(self, timeout: float) -> Bootstrap:
        try:
            topology = self.topology()
            if topology is None or topology.size == 1:
                return single_rank_bootstrap(self.name if topology else "none")
            job = self._store_name(self.environ)
            local_errors = LocalErrorStore.for_daemon()
            store = FileStore(job, self.environ, timeout, local_errors.error)
            self._check_job(job, local_errors)
        except UsageError as error:
            self.report_init_failure(error)
            raise
        self.rendezvous = Rendezvous(
            store, self.environ, self.name, self.numbering_hint, local_errors
        )
        try:
            with self.rendezvous.publishing_errors(topology.rank):
                self._check_numbering(topology)
            return self.rendezvous.run(topology)
        except BaseException:
            if topology.rank != 0:  # Rank 0 keeps its files until exit, for the others to read.
                store.clear()
                local_errors.clear()
            raise

    def _publish_error(self, message: str) -> None:
        LocalErrorStore.for_daemon().publish_error(message)
        for environ in map(dict, (self.environ, self._fallback_environ())):
            if not is_job_id(environ.get(JOB_ID, "-")):  # Invalid; try the launcher's job id.
                del environ[JOB_ID]
            with contextlib.suppress(OSError, RuntimeError):
                store = FileStore(self._store_name(environ), environ, 0)
                if not store.error():
                    store.publish_error(message)
                store.clear()

    def _store_name(self, environ: Mapping[str, str]) -> str:
        job_id = environ.get(JOB_ID)
        if job_id is None:
            return self.job_name(environ)
        if not is_job_id(job_id):
            raise UsageError(f"{JOB_ID}={job_id!r} is not 1 to 64 letters, digits, - and _")
        return f"{self.name}-{job_id}"
