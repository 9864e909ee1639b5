"""The Slurm allocation: its nodes, their numbers of ranks, and the job steps that use them.

srun starts either the ranks themselves or, in a job that outlives a failure, one agent on each
node. Both ways must result in the same number of ranks.
"""

from __future__ import annotations

import argparse
import math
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
_CPUS_PER_TASK = ("SLURM_CPUS_PER_TASK", "SRUN_CPUS_PER_TASK")
_GPU_REQUESTS = (
    "SLURM_GPUS", "SLURM_GPUS_PER_TASK", "SLURM_GPUS_PER_SOCKET", "SLURM_NTASKS_PER_GPU",
    "SLURM_CPUS_PER_GPU", "SLURM_MEM_PER_GPU", "SLURM_GPU_BIND", "SLURM_TRES_PER_TASK",
    "SLURM_TRES_BIND",
)  # fmt: skip
_NODE_DETAILS = re.compile(r"\bNodes=(\S+) CPU_IDs=\S* Mem=\S* GRES=(\S*)")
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


def step_of_ranks(
    size: int | None, per_node: int | None, given: Sequence[str], environ: Mapping[str, str]
) -> tuple[list[str], dict[str, str]]:
    """Returns srun's options and environment for ``-np`` and ``--nproc-per-node``.

    ``given`` are the user's options. If a node gets more ranks than it has tasks, its ranks share
    its CPUs and GPUs. srun would otherwise apply the request for one task to each of them.
    """
    nodes = int(os.environ.get("SLURM_JOB_NUM_NODES") or 1)
    tasks = native.parse_slurm_counts(os.environ.get("SLURM_TASKS_PER_NODE", ""), nodes)
    options = [f"--ntasks={size}"] if size else []
    if per_node:
        environ = _without(environ, _TASK_COUNTS)  # srun would prefer them to --ntasks-per-node
        options += _per_node_options(per_node, size, tasks)
    if not tasks or not (size or per_node):
        return options, dict(environ)
    tasks = _requested_tasks(len(tasks)) or tasks
    if (per_node or 0) <= min(tasks) and (size or 0) <= sum(tasks):
        return options, dict(environ)
    cpus = native.parse_slurm_counts(os.environ.get("SLURM_JOB_CPUS_PER_NODE", ""), nodes) or tasks
    ranks = [per_node] * len(cpus) if per_node else _overcommit(size or 0, cpus)
    cpus_per_rank = min(count // each for count, each in zip(cpus, ranks, strict=True) if each)
    environ = _with_cpus_per_task(_without(environ, ["SLURM_NTASKS_PER_NODE"]), cpus_per_rank)
    if (per_task := _gpus_per_task()) and not _requests_gpus(given):
        gpus = list(_gpus_by_node().values())
        if any(per_task * each > count for count, each in zip(gpus, ranks, strict=False)):
            environ = _without(environ, _GPU_REQUESTS)
            is_even = len(set(gpus)) == 1
            options.append(f"--gpus-per-node={gpus[0]}" if is_even else f"--gpus={sum(gpus)}")
    return [*options, "--overcommit"], environ


def _per_node_options(ranks: int, size: int | None, tasks: Sequence[int]) -> list[str]:
    """Returns the options for ``ranks`` tasks on each node, whose allocation has ``tasks``."""
    fits = ranks <= min(tasks, default=ranks)
    if fits or len(set(tasks)) == 1 or size not in (None, ranks * len(tasks)):
        return [f"--ntasks-per-node={ranks}"]
    # Every other distribution moves tasks to the nodes that have more CPUs.
    names = [name for name in _query("scontrol", "show", "hostnames") for _ in range(ranks)]
    return [f"--ntasks={len(names)}", "--distribution=arbitrary", f"--nodelist={','.join(names)}"]


def _with_cpus_per_task(environ: Mapping[str, str], limit: int) -> dict[str, str]:
    """Returns ``environ`` with at most ``limit`` CPUs per task, and at least one."""
    changed = dict(environ)
    for name in _CPUS_PER_TASK:
        if (count := environ.get(name, "")).isdecimal():
            changed[name] = str(max(1, min(limit, int(count))))
    # srun rejects two different counts, and restores this one from the other.
    resources = changed.pop("SLURM_TRES_PER_TASK", "").split(",")
    if others := [each for each in resources if each and not re.match("cpu[=:]", each)]:
        changed["SLURM_TRES_PER_TASK"] = ",".join(others)
    return changed


def _gpus_per_task() -> float:
    """Returns the job's request of GPUs for each task, or 0."""
    if (tasks := os.environ.get("SLURM_NTASKS_PER_GPU", "")).isdecimal():
        return 1 / max(1, int(tasks))
    resources = os.environ.get("SLURM_TRES_PER_TASK", "").split(",")
    requests = ",".join(each for each in resources if "gpu" in each)
    # Slurm 22.05 sets only the second variable. A count may follow a type, as in a100:2.
    requests = requests or os.environ.get("SLURM_GPUS_PER_TASK", "")
    return sum(map(int, re.findall(r"(\d+)(?:,|$)", requests)))


def _requests_gpus(options: Sequence[str]) -> bool:
    """Returns whether srun's options request GPUs. srun rejects some pairs of such requests."""
    names = ("-G", "--gpus", "--gpus-per-node", "--gpus-per-socket", "--gpus-per-task")
    resources = _option_value(options, "--gres") + _option_value(options, "--tres-per-task")
    return bool(_option_value(options, *names)) or "gpu" in resources


def agent_step_environment(environ: Mapping[str, str]) -> dict[str, str]:
    """Returns srun's environment for an agent, whose step requests its node's GPUs itself."""
    return _without(environ, _GPU_REQUESTS)


def gpu_requests(environ: Mapping[str, str]) -> dict[str, str]:
    """Returns the variables that ``agent_step_environment`` removes."""
    return {name: environ[name] for name in _GPU_REQUESTS if name in environ}


def allocated_hosts(
    options: Sequence[str], size: int | None, wanted: int, *, may_overcommit: bool
) -> tuple[Host, ...]:
    """Returns the live nodes. Each node's agent gets its own job step. Raises UsageError.

    ``size`` is the value of ``-np``, which may exceed the CPUs only with ``may_overcommit``. If the
    job has requested no number of tasks, the nodes get at least ``wanted`` slots in total, as far
    as they have CPUs.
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
        tasks = (_overcommit if size and may_overcommit else _distribute)(total, usable)
    steps = {
        name: [*one_task, "--overlap", *_STEP_OPTIONS, f"--nodelist={name}", f"-c{count}"]
        for name, count in zip(names, cpus, strict=True)
        if name in alive
    }
    if gpu_requests(os.environ) and not _requests_gpus(options):
        steps = _with_gpus(steps)
    return tuple(
        Host(name, slots, srun=(*steps[name], *options))
        for name, slots in zip(names, tasks, strict=True)
        if name in alive
    )


def _with_gpus(steps: Mapping[str, list[str]]) -> dict[str, list[str]]:
    """Adds the GPUs of its node to the step of each agent. May run a step.

    If the nodes have different numbers, no option works on all releases. Slurm 24.11 never starts
    a step with ``--gpus`` on a node with fewer GPUs, and 22.05 rejects ``--gpus-per-node`` on a
    node with more.
    """
    gpus = _gpus_by_node()
    counts = {name: gpus[name] for name in steps if gpus.get(name)}
    option = "--gpus-per-node"
    if counts and len(set(gpus.values())) > 1:
        largest = max(counts, key=counts.__getitem__)
        trial = [*steps[largest], f"{option}={counts[largest]}", "--", "true"]
        if _run(trial, agent_step_environment(os.environ)).returncode:
            option = "--gpus"
    return {
        name: [*step, f"{option}={counts[name]}"] if name in counts else step
        for name, step in steps.items()
    }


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
    is_inherited = os.environ.keys() & _CPUS_PER_TASK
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


def _overcommit(total: int, cpus: Sequence[int]) -> list[int]:
    """Distributes ``total`` tasks like srun, with as few tasks on each CPU as possible."""
    per_cpu = math.ceil(total / max(1, sum(cpus)))
    return _distribute(total, [count * per_cpu for count in cpus])


def _without(environ: Mapping[str, str], names: Collection[str]) -> dict[str, str]:
    return {name: value for name, value in environ.items() if name not in names}


def _run(argv: Sequence[str], environ: Mapping[str, str]) -> subprocess.CompletedProcess[str]:
    with reraising((OSError, subprocess.TimeoutExpired), UsageError, "--slurm: "):
        return subprocess.run(
            argv,
            env=environ,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=_QUERY_TIMEOUT_S,
            check=False,
        )


def _query(program: str, *arguments: str) -> list[str]:
    result = _run([slurm_program(program), *arguments], os.environ)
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
