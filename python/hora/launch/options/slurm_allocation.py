"""The nodes that Slurm has given to this job, for a horarun that watches their ranks itself."""

from __future__ import annotations

import argparse
import shutil
import subprocess
from collections.abc import Mapping, Sequence

from hora.errors import UsageError
from hora.launch.options.hosts import Host
from hora.membership.launchers.slurm import parse_slurm_counts

_ANSWER_LIMIT_S = 20.0
_OF_OTHER_STARTS = {
    "script": "--host-discovery-script", "standalone": "--standalone", "nnodes": "--nnodes",
    "ssh_port": "--ssh-port", "ssh_identity_file": "--ssh-identity-file",
    "ssh_options": "--ssh-option",
}  # fmt: skip


def validate_slurm_options(args: argparse.Namespace) -> None:
    """Raises UsageError for options that find or reach hosts in another way."""
    if args.slurm and (args.hosts or args.hostfile):
        raise UsageError("--slurm with --hosts or --hostfile: the allocation says which hosts")
    given = [flag for name, flag in _OF_OTHER_STARTS.items() if getattr(args, name)]
    if args.slurm and args.min_size and given:
        raise UsageError(f"--slurm with {', '.join(given)}: srun reaches the allocation's nodes")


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
    if "SLURM_LABELIO" in environ or {"-l", "--label"} & set(options):
        raise UsageError("--slurm --min-np labels the output itself: drop SLURM_LABELIO, --label")
    names = _ask(environ, "scontrol", "show", "hostnames")
    # The variables still name nodes that have failed since the job began.
    today = _ask(environ, "squeue", "-h", "-o%A %N", f"--jobs={environ['SLURM_JOB_ID']}")
    own = today[today.index(environ["SLURM_JOB_ID"]) + 1]  # an array's number names all its jobs
    left = _ask(environ, "scontrol", "show", "hostnames", own)
    tasks = _by_node("SLURM_TASKS_PER_NODE", environ, len(names))
    cpus = _by_node("SLURM_JOB_CPUS_PER_NODE", environ, len(names))
    return tuple(
        Host(name, slots, srun=(*one_task, f"--nodelist={name}", f"-c{count}", *options))
        for name, slots, count in zip(names, tasks, cpus, strict=True)
        if name in left
    )


def _ask(environ: Mapping[str, str], program: str, *question: str) -> list[str]:
    words = [slurm_program(program, environ), *question]
    try:
        done = subprocess.run(
            words, env=environ, capture_output=True, text=True, timeout=_ANSWER_LIMIT_S, check=False
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise UsageError(f"--slurm: {error}") from None
    if done.returncode or not done.stdout.strip():
        raise UsageError(f"--slurm: {program} names no node: {done.stderr.strip()}")
    return done.stdout.split()


def _by_node(name: str, environ: Mapping[str, str], nodes: int) -> list[int]:
    text = environ.get(name, "")
    counts = parse_slurm_counts(text, nodes)
    if len(counts) != nodes:
        raise UsageError(
            f"--slurm: {name}={text[:100]!r} is not a list of {nodes} numbers, as in 2(x3),1: run "
            "horarun in a script of sbatch or in salloc, not by srun"
        )
    return counts
