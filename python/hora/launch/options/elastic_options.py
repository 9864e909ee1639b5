"""The options of an elastic job, which goes on when ranks fail."""

from __future__ import annotations

import argparse

from hora.config.env_vars import VARIABLES
from hora.config.parsers import expanded_path, int_in_range
from hora.errors import UsageError
from hora.launch.options.flags import Setting, add_settings, argparse_type
from hora.launch.options.hosts import HostScript
from hora.launch.options.job_spec import ElasticSpec
from hora.membership.detect import ELASTIC_TIMEOUT

_MOST = 1 << 20
_ONLY_ELASTIC = {
    "least": "--min-np", "most": "--max-np", "reset_limit": "--reset-limit",
    "host_failures": "--host-failures", "script": "--host-discovery-script",
}  # fmt: skip
_SETTINGS = (
    Setting(("--elastic-timeout",), ELASTIC_TIMEOUT,
            "how long ranks wait until enough of them are there (default "
            f"{VARIABLES[ELASTIC_TIMEOUT].default})", "S"),
    Setting(("--spares",), "HORA_SPARES",
            "how many processes each host keeps ready, with torch imported, to take the place of a "
            "rank (default 1 where --min-np names all ranks, else 0)"),
    Setting(("--preload",), "HORA_PRELOAD",
            "what else they have imported: modules with commas between them", "M,…"),
)  # fmt: skip


def add_elastic_options(parser: argparse.ArgumentParser) -> None:
    """Adds them as a group of their own."""
    group = parser.add_argument_group("a job that goes on when ranks fail (see hvd.elastic)")
    group.add_argument(
        "--min-np", "--min-num-proc", dest="least", type=argparse_type(int_in_range(1, _MOST)), metavar="N",
        help="a rank that fails does not end the job: others take its place, and with N ranks or "
        "more the training goes on meanwhile",
    )  # fmt: skip
    group.add_argument(
        "--max-np", "--max-num-proc", dest="most", type=argparse_type(int_in_range(1, _MOST)), metavar="N",
        help="never more ranks than that, whatever room the hosts have",
    )  # fmt: skip
    group.add_argument(
        "--reset-limit", type=argparse_type(int_in_range(0, _MOST)), metavar="N",
        help="end the job when ranks have failed, or come, more than N times",
    )  # fmt: skip
    group.add_argument(
        "--host-failures", type=argparse_type(int_in_range(1, _MOST)), metavar="N",
        help="do without a host on which N ranks have failed, also if others run there",
    )  # fmt: skip
    group.add_argument(
        "--host-discovery-script", dest="script", type=expanded_path, metavar="F",
        help="a program that prints the hosts there are, as a hostfile has them; it is asked every "
        "second, and ranks come and go with the hosts",
    )  # fmt: skip
    group.add_argument(
        "--slots-per-host",
        type=argparse_type(int_in_range(1, _MOST)),
        default="1",
        metavar="N",
        help="how many ranks a host has room for where the script gives no number (default 1)",
    )
    group.add_argument(
        "--adopt", action="store_true",
        help="when horarun is killed, the ranks go on for --elastic-timeout seconds; the same "
        "command in the same folder then takes them over, with their output",
    )  # fmt: skip
    add_settings(group, _SETTINGS)


def validate_adopt_option(args: argparse.Namespace) -> None:
    """Raises UsageError where ``--adopt`` cannot work."""
    if args.adopt and (args.slurm or args.mpi):
        raise UsageError("--adopt is for ranks that horarun starts, not srun or mpirun")
    if args.adopt and args.servers:
        raise UsageError(
            "--adopt with --servers: their key ends with horarun; start 'hora server' by itself, "
            "and set HORA_SERVERS and HORA_SECRET_FILE for the ranks"
        )


def external_launcher_warnings(args: argparse.Namespace) -> list[str]:
    """Where srun or mpirun is to run a job with options that only an elastic one has a use for."""
    given = [flag for name, flag in _ONLY_ELASTIC.items() if getattr(args, name) is not None]
    starter, cure = ("mpirun", "leave --mpi out") if args.mpi else ("srun", "add --min-np")
    return [
        f"{flag} has no effect: {starter} ends the job when a rank fails; {cure} to outlive it"
        for flag in given
    ]


def discovery_script(args: argparse.Namespace) -> HostScript | None:
    """The program that knows the hosts. Raises UsageError."""
    if args.script is None:
        return None
    if args.hosts or args.hostfile:
        raise UsageError("--host-discovery-script with --hosts or --hostfile: one names the hosts")
    return HostScript(args.script, int(args.slots_per_host))


def elastic_spec(args: argparse.Namespace, size: int) -> ElasticSpec | None:
    """What the options say of a job that starts with ``size`` ranks; None: it is not elastic.

    Raises UsageError.
    """
    if args.max_size and int(args.max_size) < size:
        raise UsageError(f"--max-np {args.max_size}, but the job starts with {size} ranks")
    script = discovery_script(args)
    if args.min_size is None and script is None:
        return None
    min_size = int(args.min_size or args.size or 1)
    if min_size > size:
        raise UsageError(f"--min-np {min_size}, but the job starts with {size} ranks")
    if args.nnodes is not None and int(args.nnodes) > 1:
        raise UsageError(
            "--min-np with --nnodes: no horarun knows of the others' ranks; start all of them from "
            "one, with --hosts"
        )
    return ElasticSpec(
        min_size,
        None if args.reset_limit is None else int(args.reset_limit),
        script,
        int(args.max_size) if args.max_size else None,
        int(args.host_failures) if args.host_failures else None,
    )
