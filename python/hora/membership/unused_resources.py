"""Finds the processes and hosts that a launcher or scheduler provides and a job does not use."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from pathlib import Path

# The core itself warns if WORLD_SIZE=1 overrides one of these sizes.
_SUPPORTED_SIZES = ("OMPI_COMM_WORLD_SIZE", "PMI_SIZE", "SLURM_STEP_NUM_TASKS")
_OTHER_SIZES = ("MV2_COMM_WORLD_SIZE", "JSM_NAMESPACE_SIZE", "HOROVOD_SIZE")
_RANKS = ("PMIX_RANK", "PALS_RANKID", "ALPS_APP_PE")  # these launchers set no size
_FIRST_RESERVED_STEP = 0xFFFFFFF0  # Slurm's ids for a batch script and the shell of salloc


def unused_process_warnings(environ: Mapping[str, str], processes: int) -> list[str]:
    """Returns a warning if another launcher has started more than this job's ``processes``."""
    sizes = [*_OTHER_SIZES, *(() if environ.get("WORLD_SIZE") == "1" else _SUPPORTED_SIZES)]
    names = [name for name in sizes if _number(environ, name) > processes]
    names += [name for name in _RANKS if _number(environ, name) >= processes]
    if not names or "SLURM_PTY_PORT" in environ:  # only one task of srun --pty gets the input
        return []
    return [
        f"this job does not use {names[0]}={environ[names[0]]}, so the processes of that launcher "
        "run as separate jobs. To form one job, start all ranks with one horarun, srun or mpirun, "
        "or give --nnodes to the launcher of each host"
    ]


def unused_allocation_warnings(environ: Mapping[str, str], ranks: int, hosts: int) -> list[str]:
    """Returns a warning if the job leaves allocated hosts idle, or is one of several tasks."""
    for scheduler, count, option in _allocations(environ):
        if count > hosts:
            return [
                f"this job runs on {hosts} of the {count} hosts that {scheduler} has allocated. "
                f"To use all of them, start it with horarun {option}"
            ]
    if ranks == 1 and not _is_slurm_step(environ) and _number(environ, "SLURM_NTASKS") > 1:
        return [
            f"this job has one rank, but Slurm has allocated {environ['SLURM_NTASKS']} tasks. To "
            "use all of them, start it with srun or horarun --slurm"
        ]
    return []


def _allocations(environ: Mapping[str, str]) -> Iterator[tuple[str, int, str]]:
    """Yields each scheduler, its number of hosts, and the option with which horarun uses them."""
    # A step with fewer nodes than its allocation is the user's choice.
    nodes = "SLURM_STEP_NUM_NODES" if _is_slurm_step(environ) else "SLURM_JOB_NUM_NODES"
    yield "Slurm", _number(environ, nodes), "--slurm"
    if path := environ.get("PBS_NODEFILE"):
        with contextlib.suppress(OSError):  # PBS writes the file only on the first host
            yield "PBS", len(set(Path(path).read_bytes().split())), "--hostfile $PBS_NODEFILE"
    lsf = environ.get("LSB_MCPU_HOSTS", "").split()[::2] or environ.get("LSB_HOSTS", "").split()
    yield "LSF", len(set(lsf)), "--hostfile $LSB_DJOB_HOSTFILE"


def _is_slurm_step(environ: Mapping[str, str]) -> bool:
    return 0 <= _number(environ, "SLURM_STEP_ID") < _FIRST_RESERVED_STEP


def _number(environ: Mapping[str, str], name: str) -> int:
    """Returns the value of a variable, or -1 if it is not a number."""
    try:
        return int(environ.get(name, ""))
    except ValueError:
        return -1
