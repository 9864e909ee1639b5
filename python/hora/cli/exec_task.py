"""``hora exec``: gives a task of srun or mpirun the variables of horarun's ranks.

The tasks join a group to learn their hosts and to agree on MASTER_ADDR, MASTER_PORT, a key and a
hash seed. Each task then leaves the group and replaces itself with the command, so the launcher
receives the command's exit status, and the command receives the launcher's signals. For the
exception, see ``_continue_in_child``.
"""

from __future__ import annotations

import argparse
import fcntl
import hmac
import json
import os
import resource
import signal
import sys
from collections.abc import Mapping, Sequence
from typing import Any

from hora import runtime
from hora._internal.ports import reserve_port
from hora.cli.arguments import ArgumentParser
from hora.config.env_vars import REPLACE_GLOO
from hora.errors import HoraError, UsageError
from hora.frameworks.objects import allgather_serialized
from hora.launch.external_launcher import ExecCommand
from hora.launch.options.command import resolve_command
from hora.launch.options.cpu_binding import default_threads
from hora.launch.options.flags import argparse_type
from hora.launch.options.horovod_variables import (
    ALIAS_FOLDER,
    horovod_settings,
    python_path_with_alias,
)
from hora.launch.output.stdout_ranks import StdoutRanks
from hora.launch.output.terminal import STDOUT
from hora.launch.ranks.environment import HostEnvironment, launcher_variables, nccl_variables
from hora.launch.ranks.exported_variables import describe_conflicts, take_defaults
from hora.launch.ranks.hash_seed import VARIABLE as HASH_SEED
from hora.launch.ranks.hash_seed import hash_seed_setting
from hora.membership.detect import detect
from hora.membership.launchers.horarun import VARIABLE as HORARUN_SOCKET
from hora.membership.offers import first_routable
from hora.membership.secret_file import VARIABLE as SECRET_FILE
from hora.membership.secret_file import write_secret_to_memfd
from hora.membership.store import LOOPBACK, split_endpoint
from hora.membership.topology import Bootstrap, HostLayout, RankTopology
from hora.process_sets import global_process_set

_DESCRIPTION = """\
Run COMMAND as one task of srun or mpirun, with the variables that torchrun and horarun set: RANK,
LOCAL_RANK, WORLD_SIZE, MASTER_ADDR, MASTER_PORT and others. All tasks must run hora exec.
horarun --slurm and horarun --mpi add it themselves.

  srun -n 4 hora exec --replace-gloo train.py
"""
# The variables that apply only to the command. A process can initialize MPI only once, and the
# others would make the tasks' own group write files or need a GPU library.
_COMMAND_ONLY = (
    "HORA_BACKEND", "HORA_GPU_BACKEND", "HORA_TIMELINE", "HORA_AUTOTUNE", "HORA_AUTOTUNE_LOG",
)  # fmt: skip
# The settings of the tasks' own group. NumPy would start a thread per core in each task.
_GROUP_SETTINGS = {"HORA_SUMMARY": "0", "OPENBLAS_NUM_THREADS": "1"}
_SIZES = ("OMPI_COMM_WORLD_SIZE", "PMI_SIZE", "SLURM_STEP_NUM_TASKS")
_LOWEST_DESCRIPTOR = 100  # shell scripts redirect the low numbers
_EXIT_CANNOT_EXECUTE = 126  # as in a shell


def main(argv: Sequence[str]) -> int:
    """Replaces this process with the command, or returns the exit status of a failure."""
    parser = ArgumentParser(
        prog="hora exec", description=_DESCRIPTION, formatter_class=argparse.RawTextHelpFormatter
    )
    for flag in ("--horovod", "--replace-gloo"):
        parser.add_argument(flag, action="store_true", help=f"as horarun {flag}")
    parser.add_argument(
        "--stdout-ranks",
        type=argparse_type(StdoutRanks.parse),
        metavar="RANKS",
        help="as horarun --stdout-ranks",
    )
    parser.add_argument("command", nargs=argparse.REMAINDER, metavar="COMMAND", help="what to run")
    args = parser.parse_args(argv)
    host_warnings = _apply_exported_variables()
    warnings: list[str] = []
    try:
        command = resolve_command(args.command[args.command[:1] == ["--"] :], as_module=False)
        if args.horovod:
            warnings = _enable_horovod()
    except UsageError as error:
        parser.error(f"on {os.uname().nodename}: {error}")
    has_peers = any(os.environ.get(name, "1") != "1" for name in _SIZES)
    has_peers |= "PMIX_RANK" in os.environ  # only its server knows the size
    if has_peers and os.environ.get("WORLD_SIZE") == "1" and HORARUN_SOCKET not in os.environ:
        for name in ("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE"):
            os.environ.pop(name, None)  # they are left from the shell that has started the job
    environ = dict(os.environ) | ({REPLACE_GLOO: "1"} if args.replace_gloo else {})
    try:
        if HORARUN_SOCKET not in environ:  # horarun has set all variables
            environ = _task_environment(environ | nccl_variables(environ), args.horovod)
        if args.stdout_ranks:
            _select_stdout(args.stdout_ranks, environ)
    except (HoraError, OSError) as error:
        return parser.fail(error)
    if environ["RANK"] != "0":
        warnings = []
    if environ.get("LOCAL_RANK") == "0":
        warnings += host_warnings
    try:
        return ExecCommand(command, environ, warnings=warnings).run()
    except OSError as error:
        print(f"hora exec: cannot run {command[0]}: {error.strerror}", file=sys.stderr)
        return _EXIT_CANNOT_EXECUTE


def _select_stdout(ranks: StdoutRanks, environ: Mapping[str, str]) -> None:
    """Discards this task's stdout unless it is one of ``ranks``. Raises UsageError."""
    ranks.validate(int(environ["WORLD_SIZE"]))
    if int(environ["RANK"]) not in ranks:
        with open(os.devnull, "wb") as null:
            os.dup2(null.fileno(), STDOUT)


def _apply_exported_variables() -> list[str]:
    """Sets the variables that ``horarun --mpi`` has sent, and returns any warnings."""
    exported = take_defaults(os.environ)
    conflicts = describe_conflicts(exported, os.environ)
    for name, value in exported.items():
        os.environ.setdefault(name, value)
    return [f"{os.uname().nodename}: {conflict}" for conflict in conflicts]


def _enable_horovod() -> list[str]:
    """Adds the settings of ``--horovod`` to the environment, and returns any warnings."""
    if HORARUN_SOCKET in os.environ and "HOROVOD_RANK" not in os.environ:
        raise UsageError("--horovod: horarun has started this rank, so give --horovod to horarun")
    if str(ALIAS_FOLDER) in os.environ.get("PYTHONPATH", "").split(os.pathsep):
        return []  # horarun --horovod has added them
    settings, warnings = horovod_settings(os.environ)
    os.environ.update(settings, PYTHONPATH=python_path_with_alias(os.environ))
    return warnings


def _task_environment(environ: Mapping[str, str], horovod: bool) -> dict[str, str]:
    """Returns the command's environment. Blocks until all tasks have called this function."""
    name = os.uname().nodename
    if (single := _single_rank_of_host(environ)) is not None:
        host = HostEnvironment(HostLayout((1,) * single.size), single.rank, name, horovod=horovod)
        return {**launcher_variables(host, single), **environ, **hash_seed_setting(environ)}
    bootstrap, tasks = _gather_tasks()
    # Open MPI passes the user's variables only to the tasks on its own host.
    environ = {**environ, HASH_SEED: environ.get(HASH_SEED) or tasks[0]["hash_seed"]}
    topologies = [RankTopology(*task["topology"]) for task in tasks]
    own = topologies[bootstrap.rank]
    layout = HostLayout(tuple(each.local_size for each in topologies if each.local_rank == 0))
    hosts = [index for index, size in enumerate(layout.sizes) if size > own.local_rank]
    address, port = _address_of_rank_0(bootstrap), tasks[0]["port"]
    host = HostEnvironment(layout, hosts[own.cross_rank], name, address, port, horovod)
    # The launcher may have bound this task to CPUs of its own.
    sharing = sum(task["cpus"] == tasks[own.rank]["cpus"] for task in tasks)
    defaults = {"PYTHONUNBUFFERED": "1", "OMP_NUM_THREADS": str(default_threads({}, sharing))}
    if bootstrap.launcher == "torchrun":  # MASTER_PORT may be the only open port
        return {**defaults, **launcher_variables(host, own), **environ}
    env = {**defaults, **environ, **launcher_variables(host, own)}
    if not env.get(SECRET_FILE):  # otherwise the key would cross the store at MASTER_PORT
        key = hmac.new(bytes(bootstrap.key), b"hora exec", "sha256").hexdigest()
        folder, descriptor = os.path.split(write_secret_to_memfd(key))
        env[SECRET_FILE] = f"{folder}/{_keep_open(int(descriptor))}"
    uses_pmix = bootstrap.launcher == "pmix" or (bool(bootstrap.store) and "PMIX_RANK" in environ)
    if uses_pmix:  # as the core has set for this process; see membership/bootstrap/pmi/services.cc
        env["PMIX_MCA_gds"] = "hash"
    if uses_pmix or (bootstrap.store and bootstrap.launcher == "mpich"):
        _continue_in_child()
    return env


def _continue_in_child() -> None:
    """Forks and returns in the child. The parent waits, and then ends in the same way.

    The rendezvous may have used a connection to PMI or PMIx. The launcher kills other tasks if one
    exits without finalizing that connection, but the command cannot initialize MPI afterwards. So
    the parent remains, and the core finalizes the connection when the parent exits normally.
    """
    # mpirun sends signals to the process group, which includes the child.
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    if (child := os.fork()) == 0:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        return
    status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    if status == 0:
        sys.exit(0)
    if status < 0:  # mpirun treats a signal differently from an exit status
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # keeps the core dump of the child
        if status != -signal.SIGKILL:
            signal.signal(-status, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [-status])
        os.kill(os.getpid(), -status)
    os._exit(status)  # without finalizing, like an MPI program that fails


def _single_rank_of_host(environ: Mapping[str, str]) -> RankTopology | None:
    """Returns this rank's topology if the variables state that each host has one rank.

    These ranks need no group, so a restarted pod does not wait for peers that are still training.
    """
    rank, size = environ.get("RANK", ""), environ.get("WORLD_SIZE", "")
    has_master = "MASTER_ADDR" in environ and "MASTER_PORT" in environ
    is_valid = has_master and rank.isdecimal() and size.isdecimal() and int(rank) < int(size)
    if is_valid and environ.get("GROUP_WORLD_SIZE") == size:
        return RankTopology(int(rank), int(size), 0, 1, int(rank), int(size))
    return None


def _gather_tasks() -> tuple[Bootstrap, list[dict[str, Any]]]:
    """Joins a group and leaves it. Returns this task's bootstrap and a record of each task."""
    for name in _COMMAND_ONLY:
        os.environ.pop(name, None)
    os.environ.update(_GROUP_SETTINGS)
    runtime.init()
    try:
        bootstrap = detect(timeout=0)
        cpus = [os.uname().nodename, *sorted(os.sched_getaffinity(0))]
        record: dict[str, Any] = {"cpus": cpus, "topology": bootstrap.placement()}
        if bootstrap.rank == 0:
            record["port"] = _reserve_master_port(bootstrap)
            record["hash_seed"] = hash_seed_setting(os.environ)[HASH_SEED]
        return bootstrap, allgather_serialized(
            record, lambda value: json.dumps(value).encode(), json.loads, None, global_process_set
        )
    finally:
        runtime.shutdown()


def _address_of_rank_0(bootstrap: Bootstrap) -> str:
    """Returns MASTER_ADDR for this host, which may lack a route to some addresses of rank 0."""
    return split_endpoint(first_routable(bootstrap.store))[0] if bootstrap.store else LOOPBACK


def _reserve_master_port(bootstrap: Bootstrap) -> int:
    """Returns MASTER_PORT, which stays reserved until the command exits."""
    address = _address_of_rank_0(bootstrap)
    # Behind an address translation, the store's address is not local.
    with reserve_port("::" if ":" in address else "0.0.0.0") as reserved:
        for each in filter(None, [reserved, getattr(reserved, "lock", None)]):
            _keep_open(each.fileno())
        return int(reserved.getsockname()[1])


def _keep_open(descriptor: int) -> int:
    """Returns a duplicate of ``descriptor`` that the command inherits."""
    return fcntl.fcntl(descriptor, fcntl.F_DUPFD, _LOWEST_DESCRIPTOR)
