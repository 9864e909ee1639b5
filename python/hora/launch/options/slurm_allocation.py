"""The nodes of the Slurm allocation, for a job that outlives a failure under horarun."""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
from collections.abc import Sequence

from hora.errors import UsageError, reraising
from hora.launch.options.elastic_options import needs_agents
from hora.launch.options.flags import SSH_FLAGS
from hora.launch.options.hosts import Host
from hora.membership import native

_QUERY_TIMEOUT_S = 20.0
_INCOMPATIBLE_FLAGS = {
    "script": "--host-discovery-script",
    "standalone": "--standalone",
    "nnodes": "--nnodes",
    **SSH_FLAGS,
}


def validate_slurm_options(args: argparse.Namespace) -> None:
    """Raises UsageError if ``--slurm`` is combined with another way to find or reach hosts."""
    if args.slurm and (args.hosts or args.hostfile):
        raise UsageError(
            "--slurm cannot be combined with --hosts or --hostfile; Slurm sets the hosts"
        )
    given = [flag for name, flag in _INCOMPATIBLE_FLAGS.items() if getattr(args, name)]
    if args.slurm and needs_agents(args) and given:
        raise UsageError(
            f"--slurm cannot be combined with {', '.join(given)}; srun starts the ranks"
        )


def slurm_program(name: str) -> str:
    """Returns a Slurm program's path. Raises UsageError if not found or not in an allocation."""
    if "SLURM_JOB_ID" not in os.environ:
        raise UsageError(
            "--slurm needs an allocation (SLURM_JOB_ID is not set): run horarun in an sbatch "
            "script, or as salloc -n 4 horarun --slurm …"
        )
    if path := shutil.which(name):
        return path
    raise UsageError(
        f"--slurm: {name} was not found on PATH (Debian: apt-get install slurm-client)"
    )


def allocated_hosts(options: Sequence[str]) -> tuple[Host, ...]:
    """Returns the live nodes. Each node's agent gets its own job step. Raises UsageError."""
    srun = slurm_program("srun")
    one_task = (srun, "--nodes=1", "--ntasks=1", "--ntasks-per-node=1", "--overlap", "--mpi=none")
    if "SLURM_LABELIO" in os.environ or {"-l", "--label"} & set(options):
        raise UsageError(
            "--slurm --min-np: horarun labels the output itself. Unset SLURM_LABELIO, and remove "
            "--label from --slurm-options"
        )
    names = _query("scontrol", "show", "hostnames")
    # The environment still lists the nodes that have failed since the job started.
    jobs = _query("squeue", "-h", "-o%A %N", f"--jobs={os.environ['SLURM_JOB_ID']}")
    # For a job array, squeue also lists the other jobs.
    node_list = jobs[jobs.index(os.environ["SLURM_JOB_ID"]) + 1]
    alive = _query("scontrol", "show", "hostnames", node_list)
    tasks = _counts_by_node("SLURM_TASKS_PER_NODE", len(names))
    cpus = _counts_by_node("SLURM_JOB_CPUS_PER_NODE", len(names))
    return tuple(
        Host(name, slots, srun=(*one_task, f"--nodelist={name}", f"-c{count}", *options))
        for name, slots, count in zip(names, tasks, cpus, strict=True)
        if name in alive
    )


def _query(program: str, *arguments: str) -> list[str]:
    argv = [slurm_program(program), *arguments]
    with reraising((OSError, subprocess.TimeoutExpired), UsageError, "--slurm: "):
        result = subprocess.run(
            argv, capture_output=True, text=True, timeout=_QUERY_TIMEOUT_S, check=False
        )
    if result.returncode or not result.stdout.strip():
        raise UsageError(f"--slurm: {program} names no node: {result.stderr.strip()}")
    return result.stdout.split()


def _counts_by_node(name: str, nodes: int) -> list[int]:
    text = os.environ.get(name, "")
    counts = native.parse_slurm_counts(text, nodes)
    if len(counts) != nodes:
        raise UsageError(
            f"--slurm: {name}={text[:100]!r} is not a list of {nodes} numbers, as in 2(x3),1: run "
            "horarun in a script of sbatch or in salloc, not by srun"
        )
    return counts
