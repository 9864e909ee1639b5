"""The Slurm allocation: its nodes, their numbers of ranks, and the job steps that use them.

srun starts either the ranks themselves or, in a job that outlives a failure, one agent on each
node. Both ways must result in the same number of ranks.
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import subprocess
from collections.abc import Collection, Iterable, Mapping, Sequence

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
# The requests of the job that srun reads from its environment, and applies to each step.
_TASK_COUNTS = ("SLURM_NTASKS", "SLURM_NPROCS", "SLURM_NTASKS_PER_GPU")
_GPU_REQUESTS = (
    "SLURM_GPUS", "SLURM_GPUS_PER_TASK", "SLURM_GPUS_PER_SOCKET", "SLURM_NTASKS_PER_GPU",
    "SLURM_CPUS_PER_GPU", "SLURM_MEM_PER_GPU", "SLURM_GPU_BIND", "SLURM_TRES_PER_TASK",
    "SLURM_TRES_BIND",
)  # fmt: skip
_NODE_DETAILS = re.compile(r" Nodes=(\S+) CPU_IDs=\S* Mem=\S* GRES=(\S*)")
_GPU_COUNT = re.compile(r"(?:^|,)gpu(?::[^:(,]+)?:(\d+)")  # as in gpu:a100:2(IDX:0,2)
# By default, srun follows sbatch --export, and then drops the variables that horarun has set.
_STEP_OPTIONS = ("--mpi=none", "--export=ALL")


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


def srun_with_options(options: Sequence[str], variables: Iterable[str]) -> list[str]:
    """Returns srun and ``options``. The tasks get ``variables`` even if an option omits them."""
    argv = [slurm_program("srun"), *_STEP_OPTIONS, *options]
    exported = _option_value(options, "--export") or "ALL"
    if exported.upper().split(",")[0] != "ALL":
        listed = [] if exported.upper() == "NONE" else [exported]
        argv.append(f"--export={','.join([*listed, *variables])}")
    return argv


def per_node_options(ranks: int, size: int | None) -> list[str]:
    """Returns the options for ``ranks`` tasks on each node. srun needs ``without_task_counts``."""
    nodes = int(os.environ.get("SLURM_JOB_NUM_NODES") or 1)
    tasks = native.parse_slurm_counts(os.environ.get("SLURM_TASKS_PER_NODE", ""), nodes)
    if ranks <= min(tasks, default=ranks):
        return [f"--ntasks-per-node={ranks}"]
    if len(set(tasks)) == 1 or size not in (None, ranks * nodes):
        return [f"--ntasks-per-node={ranks}", "--overcommit"]
    # Every other distribution moves tasks to the nodes that have more CPUs.
    names = [name for name in _query("scontrol", "show", "hostnames") for _ in range(ranks)]
    placement = ["--distribution=arbitrary", f"--nodelist={','.join(names)}"]
    return [f"--ntasks={len(names)}", "--overcommit", *placement]


def without_task_counts(environ: Mapping[str, str]) -> dict[str, str]:
    """Returns ``environ`` without the counts that srun would prefer to ``--ntasks-per-node``."""
    return _without(environ, _TASK_COUNTS)


def agent_step_environment(environ: Mapping[str, str]) -> dict[str, str]:
    """Returns srun's environment for an agent, whose step requests its node's GPUs itself."""
    return _without(environ, _GPU_REQUESTS)


def gpu_requests(environ: Mapping[str, str]) -> dict[str, str]:
    """Returns the variables that ``agent_step_environment`` removes."""
    return {name: environ[name] for name in _GPU_REQUESTS if name in environ}


def allocated_hosts(options: Sequence[str], size: int | None, wanted: int) -> tuple[Host, ...]:
    """Returns the live nodes. Each node's agent gets its own job step. Raises UsageError.

    ``size`` is the value of ``-np``. If the job has requested no number of tasks, the nodes get at
    least ``wanted`` slots in total, as far as they have CPUs.
    """
    one_task = (slurm_program("srun"), "--nodes=1", "--ntasks=1", "--ntasks-per-node=1")
    _validate_agent_options(options)
    names = _query("scontrol", "show", "hostnames")
    # The environment still lists the nodes that have failed since the job started.
    jobs = _query("squeue", "-h", "-o%A %N", f"--jobs={os.environ['SLURM_JOB_ID']}")
    # For a job array, squeue also lists the other jobs.
    node_list = jobs[jobs.index(os.environ["SLURM_JOB_ID"]) + 1]
    alive = set(_query("scontrol", "show", "hostnames", node_list))
    tasks = _requested_tasks(len(names))
    cpus = _counts_by_node("SLURM_JOB_CPUS_PER_NODE", len(names))
    if not tasks or (size or 0) > sum(tasks):
        usable = [count * (name in alive) for name, count in zip(names, cpus, strict=True)]
        total = max(size, len(alive)) if size else max(wanted, _default_tasks(len(alive), options))
        tasks = _distribute(total, usable)
    gpus = _gpus_by_node() if gpu_requests(os.environ) else {}
    hosts = []
    for name, slots, count in zip(names, tasks, cpus, strict=True):
        step = [*one_task, "--overlap", *_STEP_OPTIONS, f"--nodelist={name}", f"-c{count}"]
        step += [f"--gpus={gpus[name]}"] if gpus.get(name) else []
        hosts.append(Host(name, slots, srun=(*step, *options)))
    return tuple(host for host in hosts if host.name in alive)


def _gpus_by_node() -> dict[str, int]:
    """Returns the job's number of GPUs on each node.

    A step that requests no GPUs inherits the request of the job, which may be a total for all
    nodes or the number for one task.
    """
    details = _query("scontrol", "--details", "show", "job", os.environ["SLURM_JOB_ID"])
    # For a job array, scontrol also lists the other jobs.
    own = details[details.index(f"JobId={os.environ['SLURM_JOB_ID']}") + 1 :]
    gpus: dict[str, int] = {}
    for nodes, resources in _NODE_DETAILS.findall(" ".join(own).partition(" JobId=")[0]):
        count = sum(map(int, _GPU_COUNT.findall(resources)))
        names = _query("scontrol", "show", "hostnames", nodes) if "[" in nodes else nodes.split(",")
        gpus |= dict.fromkeys(names, count)
    return gpus


def _validate_agent_options(options: Sequence[str]) -> None:
    if "SLURM_LABELIO" in os.environ or {"-l", "--label"} & set(options):
        raise UsageError(
            "--slurm --min-np: horarun labels the output itself. Unset SLURM_LABELIO, and remove "
            "--label from --slurm-options"
        )
    if (tasks := _option_value(options, "-n", "--ntasks")) not in ("", "1"):
        raise UsageError(
            f"--slurm-options --ntasks={tasks}: with --max-restarts or --min-np, srun starts one "
            "agent on each node. Set the number of ranks with -np or --nproc-per-node"
        )


def _option_value(options: Sequence[str], *names: str) -> str:
    """Returns the last value of one of srun's options, or "" if it has none."""
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument(*names, dest="value", nargs="?")
    return parser.parse_known_args(options)[0].value or ""


def _requested_tasks(nodes: int) -> list[int]:
    """Returns the tasks of each node, or [] if the job has requested no number of tasks."""
    # Without a request, this variable counts the tasks that would fit.
    limits = _counts_by_node("SLURM_TASKS_PER_NODE", nodes)
    if (total := os.environ.get("SLURM_NTASKS", "")).isdecimal():
        return _distribute(int(total), limits)
    return limits if os.environ.keys() & {"SLURM_NTASKS_PER_NODE", *_TASK_COUNTS} else []


def _default_tasks(nodes: int, options: Sequence[str]) -> int:
    """Returns the number of tasks that srun starts if the job requests none. May run a step."""
    if (per_node := _option_value(options, "--ntasks-per-node")).isdecimal():
        return nodes * int(per_node)
    is_inherited = os.environ.keys() & {"SLURM_CPUS_PER_TASK", "SRUN_CPUS_PER_TASK"}
    if not is_inherited and not any(each.startswith(("-c", "--cpus-per-t")) for each in options):
        return nodes
    # --cpus-per-task changes the default, and it depends on Slurm's release whether srun inherits
    # that option from the job.
    step = (f"--nodes={nodes}", "--overlap", *options, *_STEP_OPTIONS)
    return max(nodes, int(_query("srun", *step, "printenv", "SLURM_STEP_NUM_TASKS")[0]))


def _distribute(total: int, limits: Sequence[int]) -> list[int]:
    """Gives each node one task in turn, up to its limit, until there are ``total`` tasks."""
    counts = [0] * len(limits)
    turns = sorted((turn, node) for node, limit in enumerate(limits) for turn in range(limit))
    for _, node in turns[:total]:
        counts[node] += 1
    return counts


def _without(environ: Mapping[str, str], names: Collection[str]) -> dict[str, str]:
    return {name: value for name, value in environ.items() if name not in names}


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
