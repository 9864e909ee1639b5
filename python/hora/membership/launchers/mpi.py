"""Ranks started by the mpirun of Open MPI, MPICH or Intel MPI.

Only the launcher's variables are used, so no MPI library needs to be installed.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Mapping

from hora.errors import UsageError
from hora.membership.launchers.file_launcher import FileLauncher
from hora.membership.launchers.launcher import read_topology, require_all, require_equal
from hora.membership.processes import ancestors
from hora.membership.topology import RankTopology

_OPEN_MPI = tuple(f"OMPI_COMM_WORLD_{key}" for key in ("RANK", "SIZE", "LOCAL_RANK", "LOCAL_SIZE"))
_NAMESPACE, _JOB_ID = "PMIX_NAMESPACE", "OMPI_MCA_ess_base_jobid"
_OPEN_MPI_JOB = (_NAMESPACE, _JOB_ID, "OMPI_MCA_orte_precondition_transports")
# Pairs of variables that should have equal values, for Open MPI 4 and for Open MPI 5.
_DUPLICATES = (
    {"OMPI_COMM_WORLD_SIZE": "OMPI_MCA_orte_ess_num_procs", _NAMESPACE: _JOB_ID},
    {"OMPI_COMM_WORLD_SIZE": "OMPI_WORLD_SIZE",
     "OMPI_COMM_WORLD_LOCAL_SIZE": "OMPI_WORLD_LOCAL_SIZE"},
)  # fmt: skip
_DAEMON_URI = "PMIX_SERVER_URI2"  # "NAMESPACE.0;tcp4://…", in the same job family as the ranks.

_MPICH = ("PMI_RANK", "PMI_SIZE", "MPI_LOCALRANKID", "MPI_LOCALNRANKS")
_MPICH_JOB = ("I_MPI_HYDRA_UUID", "FLUX_JOB_ID")  # Intel MPI and Flux.
_HYDRA_ADDRESS_FLAGS = ("--control-port", "--upstream-host", "--upstream-port")


class OpenMpiLauncher(FileLauncher):
    """Open MPI's mpirun."""

    name = "openmpi"
    variables = (
        *_OPEN_MPI, *_OPEN_MPI_JOB, _DAEMON_URI,
        *(name for pairs in _DUPLICATES for name in pairs.values()),
    )  # fmt: skip
    numbering_hint = "use mpirun --map-by slot"

    @classmethod
    def matches(cls, environ: Mapping[str, str]) -> bool:
        """Returns whether any OMPI_COMM_WORLD_* variable of the topology is set."""
        return any(name in environ for name in _OPEN_MPI)

    def topology(self) -> RankTopology:
        """Reads the topology and checks it against the duplicate variables."""
        environ, mpirun = self.environ, "Open MPI's mpirun"
        require_all(environ, _OPEN_MPI, mpirun)
        topology = read_topology(environ, _OPEN_MPI)
        for pairs in _DUPLICATES:
            require_equal(environ, pairs, mpirun)
        if daemon := self._daemon_namespace():
            require_all(environ, (_DAEMON_URI, _NAMESPACE), mpirun)
            if _job_family(environ[_NAMESPACE]) != _job_family(daemon):
                raise UsageError(
                    f"{_NAMESPACE}={environ[_NAMESPACE]!r} does not belong to the mpirun whose "
                    f"daemon is {daemon!r} ({_DAEMON_URI})"
                )
        return topology

    @staticmethod
    def job_name(environ: Mapping[str, str]) -> str:
        """Returns a hash of the job's PMIx identifiers."""
        values = [environ.get(name, "") for name in _OPEN_MPI_JOB]
        if not any(values):
            raise _unknown_job_error(f"none of {', '.join(_OPEN_MPI_JOB)} is set")
        return "openmpi-" + _digest(values)

    def _fallback_environ(self) -> Mapping[str, str]:
        environ, daemon = dict(self.environ), self._daemon_namespace()
        if _JOB_ID in environ:
            environ[_NAMESPACE] = environ[_JOB_ID]
        elif "@" in daemon:
            environ[_NAMESPACE] = f"{_job_family(daemon)}@1"  # Wrong only after MPI_Comm_spawn.
        return environ

    def _daemon_namespace(self) -> str:
        return self.environ.get(_DAEMON_URI, "").partition(";")[0].rpartition(".")[0]


class MpichLauncher(FileLauncher):
    """The mpirun of MPICH or Intel MPI, or another PMI-1 launcher such as Flux."""

    name = "mpich"
    variables = (*_MPICH, *_MPICH_JOB)
    numbering_hint = "use mpirun -hosts h1:2,h2:2, without a -ppn or machine file that interleaves"

    @classmethod
    def matches(cls, environ: Mapping[str, str]) -> bool:
        """Returns whether the PMI variables are set. Under Slurm, srun sets PMI_RANK too."""
        has_local = any(name in environ for name in _MPICH[2:])
        return has_local or ("SLURM_PROCID" not in environ and "PMI_RANK" in environ)

    def topology(self) -> RankTopology:
        """Reads the topology. Plain PMI-1 launchers do not provide the local rank and size."""
        names = _MPICH if any(name in self.environ for name in _MPICH[2:]) else _MPICH[:2]
        require_all(self.environ, names, "MPICH's mpirun")
        return read_topology(self.environ, names)

    @staticmethod
    def job_name(environ: Mapping[str, str]) -> str:
        """Returns a hash of the job id or, because MPICH has none, of mpirun's address."""
        for name in _MPICH_JOB:
            if environ.get(name):
                return "mpich-" + _digest([environ[name]])
        for _, _, argv in ancestors():  # Every rank descends from a proxy that knows the address.
            if os.path.basename(argv[0]).startswith("hydra_"):
                flags = [flag for flag in _HYDRA_ADDRESS_FLAGS if flag in argv[:-1]]
                if flags:
                    return "mpich-" + _digest([argv[argv.index(flag) + 1] for flag in flags])
        raise _unknown_job_error("no ancestor of this process is an mpirun proxy (hydra_…)")


def _job_family(namespace: str) -> str:
    """Returns the part of a namespace, such as "prterun-host-1@2", that identifies the mpirun."""
    if namespace.isdecimal() and len(namespace) < 12:
        return str(int(namespace) >> 16)
    return namespace.partition("@")[0]


def _digest(values: list[str]) -> str:
    return hashlib.sha256("\0".join(values).encode()).hexdigest()[:32]


def _unknown_job_error(cause: str) -> UsageError:
    return UsageError(
        f"cannot identify the mpirun job: {cause}. Set HORA_JOB_ID to a unique value for each job: "
        "mpirun -x HORA_JOB_ID=$RANDOM$RANDOM … (MPICH: -genv HORA_JOB_ID …)"
    )
