"""Ranks started by srun, as the tasks of a Slurm job step."""

from __future__ import annotations

import re
import sys
from collections.abc import Mapping

from hora.errors import UsageError
from hora.membership.launchers.file_launcher import JOB_ID, FileLauncher
from hora.membership.launchers.launcher import parse_int, require_all, require_equal
from hora.membership.processes import ancestors
from hora.membership.rendezvous.file_store import RENDEZVOUS_DIR
from hora.membership.rendezvous.local_error_store import LocalErrorStore
from hora.membership.topology import MAX_SIZE, RankTopology

_STEP_ID = "SLURM_STEP_ID"
_TASK = (
    _STEP_ID, "SLURM_PROCID", "SLURM_NTASKS", "SLURM_LOCALID", "SLURM_NODEID",
    "SLURM_STEP_TASKS_PER_NODE", "SLURM_JOB_ID",
)  # fmt: skip
_RESTART_COUNT = "SLURM_RESTART_COUNT"
_SRUN_ONLY = ("SLURM_STEP_NUM_TASKS", "SLURM_STEP_NODELIST")  # Not set by sbatch or salloc.
_LEGACY_NAMES = {_STEP_ID: "SLURM_STEPID", "SLURM_JOB_ID": "SLURM_JOBID"}  # srun sets both.
_MAX_ID = (1 << 32) - 1
# Step ids of the batch script, an interactive shell and the like. Slurm 26.05 uses -5 and -6.
_FIRST_RESERVED_STEP = 0xFFFFFFF0
_RESERVED_STEPS = re.compile("batch|interactive|extern|-([2-9]|1[0-6])")
_SHELLS = ("bash", "sh", "dash", "zsh", "fish", "ksh", "tcsh", "csh")


class SlurmLauncher(FileLauncher):
    """Slurm's srun. A batch script and the shell of salloc or ``srun --pty`` are single ranks."""

    name = "slurm"
    variables = (*_TASK, _RESTART_COUNT, *_SRUN_ONLY, *_LEGACY_NAMES.values())
    numbering_hint = "use srun --distribution=block (-m block; not cyclic, plane or arbitrary)"

    @classmethod
    def matches(cls, environ: Mapping[str, str]) -> bool:
        """Returns whether the variables of a job step are set."""
        return _STEP_ID in environ or all(name in environ for name in _SRUN_ONLY)

    def topology(self) -> RankTopology | None:
        """Reads the topology. Returns None outside of a job step."""
        environ = self.environ
        if not self._is_step() or self.is_interactive_shell():
            return None
        self._require_task_variables()
        # With srun -E, SLURM_NTASKS is that of the whole allocation.
        size_name = "SLURM_STEP_NUM_TASKS" if "SLURM_STEP_NUM_TASKS" in environ else "SLURM_NTASKS"
        size = parse_int(size_name, environ[size_name], 1, MAX_SIZE)
        rank = parse_int("SLURM_PROCID", environ["SLURM_PROCID"], 0, size - 1)
        sizes = tasks_per_node(environ["SLURM_STEP_TASKS_PER_NODE"], size)
        require_equal(environ, _LEGACY_NAMES, "srun")
        node = parse_int("SLURM_NODEID", environ["SLURM_NODEID"], 0, len(sizes) - 1)
        local_rank = parse_int("SLURM_LOCALID", environ["SLURM_LOCALID"], 0, sizes[node] - 1)
        return RankTopology(rank, size, local_rank, sizes[node], 0, 0, host=node)

    @staticmethod
    def job_name(environ: Mapping[str, str]) -> str:
        """Returns a name that is unique to this step and changes when the job is requeued."""
        require_all(environ, (_STEP_ID, "SLURM_JOB_ID"), "srun")
        job = parse_int("SLURM_JOB_ID", environ["SLURM_JOB_ID"], 1, _MAX_ID)
        step = parse_int(_STEP_ID, environ[_STEP_ID], 0, _MAX_ID)
        cluster = re.sub(r"[^A-Za-z0-9_-]", "_", environ.get("SLURM_CLUSTER_NAME", ""))[:64]
        restarts = parse_int(_RESTART_COUNT, environ.get(_RESTART_COUNT, "0"), 0, _MAX_ID)
        return f"slurm-{cluster}-{job}.{step}.{restarts}"

    def is_interactive_shell(self) -> bool:
        """Returns whether the command was typed into ``srun --pty bash``, and warns if so."""
        if "SLURM_PTY_PORT" not in self.environ:
            return False
        for _, name, argv in ancestors():
            if name in _SHELLS and not any(arg and not arg.startswith("-") for arg in argv[1:]):
                print(
                    "hora: the shell of srun --pty is one task, so this is a single process; to "
                    "start more ranks, use horarun, or srun outside of this shell",
                    file=sys.stderr, flush=True,
                )  # fmt: skip
                return True
        return False

    def _is_step(self) -> bool:
        step = self.environ.get(_STEP_ID)
        if step is not None and _RESERVED_STEPS.fullmatch(step):
            return False
        if step is None or "SLURM_PROCID" not in self.environ:
            if all(name in self.environ for name in _SRUN_ONLY):
                self._require_task_variables()
            return False
        return parse_int(_STEP_ID, step, 0, _MAX_ID) < _FIRST_RESERVED_STEP

    def _require_task_variables(self) -> None:
        # Include the srun-only variables, so that the error lists every variable to unset.
        srun_only = [name for name in _SRUN_ONLY if name in self.environ]
        require_all(self.environ, (*_TASK, *srun_only), "srun")

    def _check_job(self, job: str, local_errors: LocalErrorStore) -> None:
        if JOB_ID not in self.environ:  # Without an explicit id, a step runs exactly one job.
            directory = self.environ.get(RENDEZVOUS_DIR, "the home directory")
            local_errors.check_same_job(f"job {job} in {directory}")

    def _check_numbering(self, topology: RankTopology) -> None:
        sizes = tasks_per_node(self.environ["SLURM_STEP_TASKS_PER_NODE"], topology.size)
        expected = sum(sizes[: topology.host]) + topology.local_rank
        if topology.rank != expected:
            raise UsageError(
                f"ranks must be numbered host by host: SLURM_PROCID={topology.rank} is task "
                f"{topology.local_rank} of node {topology.host}, which would be rank {expected}: "
                f"{self.numbering_hint}"
            )

    def _fallback_environ(self) -> Mapping[str, str]:
        environ = dict(self.environ)
        environ |= {name: environ[old] for name, old in _LEGACY_NAMES.items() if old in environ}
        if not environ.get(_RESTART_COUNT, "0").isdecimal():  # Treat an invalid count as 0.
            del environ[_RESTART_COUNT]
        return environ


def parse_slurm_counts(text: str, limit: int) -> list[int]:
    """Parses "2(x3),1" as [2, 2, 2, 1]. Returns [] if invalid or longer than ``limit``."""
    counts: list[int] = []
    for part in text.split(",") if len(text) < 1 << 20 else ():
        match = re.fullmatch(r"([1-9][0-9]{0,6})(?:\(x([1-9][0-9]{0,6})\))?", part, re.ASCII)
        if not match or len(counts) + int(match[2] or 1) > limit:
            return []
        counts += [int(match[1])] * int(match[2] or 1)
    return counts


def tasks_per_node(text: str, size: int) -> list[int]:
    """Parses SLURM_STEP_TASKS_PER_NODE. Raises UsageError unless it adds up to ``size``."""
    if sum(sizes := parse_slurm_counts(text, size)) == size:
        return sizes
    raise UsageError(
        f"SLURM_STEP_TASKS_PER_NODE={text[:100]!r} is not a list of numbers, such as 2(x3),1, that "
        f"adds up to {size} tasks (SLURM_NTASKS)"
    )
