"""The options of an elastic job, which continues when ranks fail."""

from __future__ import annotations

import argparse
import os
import shlex

from hora.config.parsers import expanded_path
from hora.errors import UsageError
from hora.launch.options.flags import Option, Setting, integer
from hora.launch.options.hosts import HostScript
from hora.launch.options.job_spec import ElasticSpec
from hora.membership.detect import ELASTIC_TIMEOUT

_MAX_COUNT = 1 << 20
_ELASTIC_ONLY = {
    "min_size": "--min-np", "max_size": "--max-np", "reset_limit": "--reset-limit",
    "host_failures": "--host-failures", "script": "--host-discovery-script",
}  # fmt: skip
ELASTIC = (
    Option(("--max-restarts",),
           "restart all ranks, up to N times, if a rank fails or a host is lost (like torchrun)",
           "N", type=integer(0, _MAX_COUNT)),
    Option(("--min-np", "--min-num-proc"),
           "for a script that uses hvd.elastic.run: restart failed ranks, and keep training while "
           "at least N ranks are running", "N", dest="min_size", type=integer(1, _MAX_COUNT)),
    Option(("--max-np", "--max-num-proc"),
           "maximum number of ranks, even if the hosts have more slots",
           "N", dest="max_size", type=integer(1, _MAX_COUNT)),
    Option(("--reset-limit",),
           "end the job if its membership changes more than N times (default: no limit)",
           "N", type=integer(0, _MAX_COUNT)),
    Option(("--host-failures",),
           "stop using a host, including its healthy ranks, after N ranks have failed on it",
           "N", type=integer(1, _MAX_COUNT)),
    Option(("--host-discovery-script",),
           "executable or shell command that prints the available hosts in hostfile format (up to "
           "1 MiB); it runs every second, and ranks are added and removed to match",
           "COMMAND", dest="script", type=expanded_path),
    Option(("--slots-per-host",),
           "slots of a host that the discovery script lists without a number (default: 1)",
           "N", type=integer(1, _MAX_COUNT), default=1),
    Option(("--adopt",),
           "keep the ranks running for --elastic-timeout if horarun is killed; running the same "
           "command in the same directory reattaches to them and their output"),
    Setting(("--elastic-timeout",), ELASTIC_TIMEOUT,
            "time to wait for the minimum number of ranks (at least --start-timeout), or for the "
            "hosts of a restart", "SEC"),
    Setting(("--spares",), "HORA_SPARES",
            "idle processes per host that have already imported torch and replace a failed rank "
            "(default: one per rank with --max-restarts, 1 if --min-np equals the number of ranks, "
            "otherwise 0)"),
    Setting(("--preload",), "HORA_PRELOAD",
            "comma-separated modules that spares import in addition to torch", "MODULES"),
    Setting(("--commit-steps",), "HORA_COMMIT_STEPS",
            "steps between two commits of a trainer that imports hora.recovery (default: commits "
            "take about a twentieth of the time)"),
)  # fmt: skip


def validate_adopt_option(args: argparse.Namespace) -> None:
    """Raises UsageError if ``--adopt`` conflicts with another option."""
    if args.adopt and (args.slurm or args.mpi):
        raise UsageError("--adopt is for ranks that horarun starts, not srun or mpirun")
    if args.adopt and args.servers:
        raise UsageError(
            "--adopt cannot be combined with --servers: their key is lost when horarun exits. "
            "Start 'hora server' separately, and set HORA_SERVERS and HORA_SECRET_FILE for the "
            "ranks"
        )


def restart_limit(args: argparse.Namespace) -> int:
    """Returns the value of ``--max-restarts``. Raises UsageError if another option conflicts."""
    limit = args.max_restarts or 0
    elastic = [flag for name, flag in _ELASTIC_ONLY.items() if getattr(args, name) is not None]
    conflict = ""
    if elastic:
        conflict = (
            f"{elastic[0]}: an elastic job replaces single ranks, whereas --max-restarts restarts "
            "all. Remove one of the two; --reset-limit limits the recoveries of an elastic job"
        )
    elif args.nnodes and args.nnodes > 1:
        conflict = "--nnodes: one horarun must start all ranks. Use --hosts or --slurm instead"
    elif args.mpi:
        conflict = "--mpi: mpirun ends the job when a rank fails. Remove --mpi"
    elif args.servers:
        conflict = (
            "--servers: the servers would keep the parameters of the failed attempt. Use --min-np "
            "instead"
        )
    if limit and conflict:
        raise UsageError(f"--max-restarts cannot be combined with {conflict}")
    return limit


def needs_agents(args: argparse.Namespace) -> bool:
    """Returns whether the job outlives a failure, so that srun must start agents, not ranks."""
    return bool(args.min_size or args.max_restarts)


def external_launcher_warnings(args: argparse.Namespace) -> list[str]:
    """Returns warnings for the elastic options of a job that srun or mpirun will run."""
    flags = [flag for name, flag in _ELASTIC_ONLY.items() if getattr(args, name) is not None]
    launcher, fix = ("mpirun", "remove --mpi") if args.mpi else ("srun", "add --min-np")
    return [
        f"{flag} has no effect: {launcher} ends the job when a rank fails; {fix} to survive that"
        for flag in flags
    ]


def discovery_script(args: argparse.Namespace) -> HostScript | None:
    """Returns the host discovery script, if there is one. Raises UsageError."""
    if args.script is None:
        return None
    if args.hosts or args.hostfile:
        raise UsageError("--host-discovery-script cannot be combined with --hosts or --hostfile")
    # A shell runs the text, as in Horovod, but must not interpret the name of a file.
    command = shlex.quote(args.script) if os.path.exists(args.script) else args.script
    return HostScript(command, args.slots_per_host)


def elastic_spec(args: argparse.Namespace, size: int) -> ElasticSpec | None:
    """Returns the limits of a job that starts with ``size`` ranks, or None if it is not elastic.

    Raises UsageError for contradictory options.
    """
    if args.max_size and args.max_size < size:
        raise UsageError(f"--max-np {args.max_size}, but the job starts with {size} ranks")
    script = discovery_script(args)
    if args.min_size is None and script is None:
        return None
    min_size = args.min_size or args.size or 1
    if min_size > size:
        raise UsageError(f"--min-np {min_size}, but the job starts with {size} ranks")
    if args.nnodes and args.nnodes > 1:
        raise UsageError(
            "--min-np cannot be combined with --nnodes: an elastic job needs one horarun that "
            "starts all ranks. Use --hosts instead"
        )
    return ElasticSpec(min_size, args.reset_limit, script, args.max_size, args.host_failures)
