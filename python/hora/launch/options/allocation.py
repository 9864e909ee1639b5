"""The nodes that Slurm has given to this job, for a horarun that watches their ranks itself."""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Mapping, Sequence

from hora.errors import UsageError
from hora.launch.options.hosts import Host
from hora.membership.slurm import counts_in

_ANSWER_LIMIT_S = 20.0


def slurm_program(name: str, environ: Mapping[str, str]) -> str:
    """Where it is. Raises UsageError outside an allocation, and without it."""
    if "SLURM_JOB_ID" not in environ:
        raise UsageError(
            "--slurm needs an allocation (SLURM_JOB_ID is not set): run horarun in a script of "
            "sbatch, or as salloc -n 4 horarun --slurm …"
        )
    if found := shutil.which(name):
        return found
    raise UsageError(f"--slurm: there is no {name} on PATH (Debian: apt-get install slurm-client)")


def allocated_hosts(environ: Mapping[str, str], options: Sequence[str]) -> tuple[Host, ...]:
    """Each node has a step of its own, which ends no other one. Raises UsageError."""
    srun = slurm_program("srun", environ)
    one_task = (srun, "--nodes=1", "--ntasks=1", "--ntasks-per-node=1", "--overlap", "--mpi=none")
    names = _node_names(environ)
    tasks = _by_node("SLURM_TASKS_PER_NODE", environ, len(names))
    cpus = _by_node("SLURM_JOB_CPUS_PER_NODE", environ, len(names))
    return tuple(
        Host(name, slots, srun=(*one_task, f"--nodelist={name}", f"-c{count}", *options))
        for name, slots, count in zip(names, tasks, cpus, strict=True)
    )


def _node_names(environ: Mapping[str, str]) -> list[str]:
    words = [slurm_program("scontrol", environ), "show", "hostnames"]
    try:
        done = subprocess.run(
            words, env=environ, capture_output=True, text=True, timeout=_ANSWER_LIMIT_S, check=False
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise UsageError(f"--slurm: {error}") from None
    if done.returncode or not done.stdout.strip():
        raise UsageError(f"--slurm: scontrol show hostnames names no node: {done.stderr.strip()}")
    return done.stdout.split()


def _by_node(name: str, environ: Mapping[str, str], nodes: int) -> list[int]:
    text = environ.get(name, "")
    counts = counts_in(text, nodes)
    if len(counts) != nodes:
        raise UsageError(
            f"--slurm: {name}={text[:100]!r} is not a list of {nodes} numbers, as in 2(x3),1: run "
            "horarun in a script of sbatch or in salloc, not by srun"
        )
    return counts
