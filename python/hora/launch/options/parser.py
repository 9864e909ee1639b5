"""horarun's argument parser, and the separation of its options from the ranks' command."""

from __future__ import annotations

import argparse
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path

from hora.config.env_vars import REPLACE_GLOO
from hora.config.parsers import did_you_mean, expanded_path, int_in_range, seconds
from hora.errors import UsageError
from hora.launch.options.elastic_options import add_elastic_options
from hora.launch.options.flags import (
    CPUS,
    DIAGNOSTICS,
    GPUS,
    NETWORK,
    TIMEOUTS,
    add_horovod_flags,
    add_settings,
    argparse_type,
    switch_argv,
)
from hora.launch.options.host_options import add_host_options

MAX_RANKS = 1 << 20
# The prefixes of torchrun's options that horarun lacks, with what replaces them.
_TORCHRUN_ONLY = (
    ("--rdzv-", "Remove it. On several hosts, give --hosts to one horarun, or --nnodes, "
     "--node-rank, --master-addr, --master-port and --secret-file to one on each host"),
    (("--log-dir", "--redirects", "--tee"), "Use --output-dir to save the output of each rank"),
    ("--no-python", "Remove it: horarun runs only .py files in Python"),
    ("--local-addr", "Use --advertise-address or --network-interfaces"),
)  # fmt: skip
_DESCRIPTION = """\
Run N copies of a command as the ranks of one distributed job, on one host or
several. A .py file runs in the same Python as horarun. Options must come
before the command; everything after it is passed to the command.

examples:
  horarun -np 4 train.py --lr 0.1       4 ranks on this host
  horarun -np 2 -m mypackage.train      a Python module
  horarun -np 2 -x SEED=1 ./job.sh      any program, with a variable
  horarun -H h1:2,h2:2 train.py         ranks 0-1 on h1 and 2-3 on h2, over ssh
  horarun -np 4 --max-restarts 3 a.py   restart all ranks after a failure
  horarun -np 4 --min-np 2 train.py     restart failed ranks and keep training
  salloc -n 4 horarun --slurm train.py  inside a Slurm allocation
  horarun -np 2 --horovod train.py      an unmodified Horovod script
"""
_EPILOG = """\
environment:
  An option marked [NAME] sets that variable for the ranks. Options override
  the environment, and the environment overrides --config-file.

input and output:
  Every line starts with its rank: "[1] " for stdout and "[1]! " for stderr
  (red on a terminal). On a single host, rank 0 reads horarun's stdin; all
  other ranks read nothing.

exit status:
  The first rank that fails ends the job, unless the job is elastic or has a
  restart left. horarun exits with that rank's exit code, or with 128 + N for
  signal N. Its own codes are 2 (invalid options), 69 (host lost) and 126
  (cannot start).
"""


class OptionParser(argparse.ArgumentParser):
    """A parser that raises UsageError instead of exiting and can list its options."""

    def error(self, message: str) -> None:  # type: ignore[override]
        """Raises UsageError. argparse calls it for every invalid argument."""
        raise UsageError(message)

    def options(self) -> dict[str, int]:
        """Returns the number of values of every option, by each of its spellings."""
        return {
            spelling: 1 if action.nargs is None else int(action.nargs)
            for action in self._actions
            for spelling in action.option_strings
        }

    def destinations(self) -> dict[str, str]:
        """Returns the destination of every single-valued option, by each of its spellings."""
        return {
            spelling: action.dest
            for action in self._actions
            for spelling in action.option_strings
            if type(action).__name__ == "_StoreAction"
        }


def build_parser(program: str) -> OptionParser:
    """Returns the parser for the options. ``split_command`` must remove the command first."""
    parser = OptionParser(
        prog=program,
        usage=f"{program} -np N [options] [--] command [arguments ...]",
        description=_DESCRIPTION,
        epilog=_EPILOG,
        formatter_class=partial(argparse.RawDescriptionHelpFormatter, max_help_position=28),
        allow_abbrev=False,
        add_help=False,
    )
    _add_job_options(parser.add_argument_group("job"))
    _add_output_options(parser.add_argument_group("output"))
    add_settings(parser.add_argument_group("CPUs"), CPUS)
    add_settings(parser.add_argument_group("GPUs"), GPUS)
    add_host_options(parser)
    add_settings(parser.add_argument_group("network"), NETWORK)
    add_elastic_options(parser)
    timeouts = parser.add_argument_group("timeouts, in seconds")
    add_settings(timeouts, TIMEOUTS)
    timeouts.add_argument(
        "--grace-period", type=argparse_type(seconds(1e9, low=0)), default="5", metavar="SEC",
        help="time from a failure to SIGTERM, and from SIGTERM to SIGKILL (default: 5)",
    )  # fmt: skip
    _add_diagnostic_options(parser.add_argument_group("diagnostics"))
    add_horovod_flags(parser)
    return parser


def _add_job_options(group: argparse._ArgumentGroup) -> None:
    group.add_argument(
        "-np", "-n", "--num-proc", dest="size", type=_parse_size, metavar="N",
        help="number of ranks (default with a list of hosts: all their slots)",
    )  # fmt: skip
    group.add_argument(
        "-m", "--module", action="store_true", help="run the command as a module, like python -m"
    )
    group.add_argument(
        "-x", "--env", dest="variables", action="append", default=[], metavar="NAME[=VALUE]",
        help="set an environment variable for the ranks; without VALUE, pass on its current value "
        "(repeatable)",
    )  # fmt: skip
    group.add_argument(
        "--replace-gloo", dest=REPLACE_GLOO, action="store_const", const="1",
        help=f"serve the torch.distributed groups that would use Gloo with hora [{REPLACE_GLOO}]",
    )  # fmt: skip
    group.add_argument(
        "--horovod", action="store_true",
        help="make 'import horovod.torch' load hora, and apply HOROVOD_* variables",
    )  # fmt: skip
    group.add_argument(
        "--servers", type=argparse_type(int_in_range(1, 1024)), metavar="N",
        help="also start N parameter servers, for hvd.ParameterServer()",
    )  # fmt: skip
    group.add_argument(
        "--config-file", type=expanded_path, metavar="FILE", help="read options from a YAML file"
    )


def _add_output_options(group: argparse._ArgumentGroup) -> None:
    group.add_argument(
        "--output-dir", "--output-filename", dest="directory", type=_path, metavar="DIR",
        help="also save each rank's raw output as DIR/rank.<N>/stdout and stderr",
    )  # fmt: skip
    group.add_argument(
        "--quiet", action="store_true",
        help="hide the ranks' output, except the end of a failed rank's stderr",
    )  # fmt: skip
    group.add_argument("--no-prefix", action="store_true", help="do not prefix lines with the rank")
    group.add_argument(
        "--prefix-timestamp", "-prefix-timestamp", "--prefix-output-with-timestamp",
        action="store_true", help="prefix lines with the local time",
    )  # fmt: skip


def _add_diagnostic_options(group: argparse._ArgumentGroup) -> None:
    add = partial(group.add_argument, action="store_true")
    add("--dry-run", help="print the command, hosts, ranks and variables, and start nothing")
    add("--verbose", help="print the command, the process ids and the tracebacks of Ctrl-C")
    add_settings(group, DIAGNOSTICS)
    add("--check-build", "-cb", help="print the available frameworks and backends, and exit")
    add("--version", "-v", help="print the version and exit")
    group.add_argument("--help", "-h", action="help", help="print this help and exit")


def split_command(argv: Sequence[str], options: Mapping[str, int]) -> tuple[list[str], list[str]]:
    """Splits argv into options and command, at the first argument that belongs to no option.

    ``--num_proc`` is read as ``--num-proc`` and ``--quiet=true`` as ``--quiet``. An option with an
    empty value is dropped. Raises UsageError for an unknown option.
    """
    own_argv: list[str] = []
    rest = list(argv)
    while rest and rest[0].startswith("-") and rest[0] != "-":
        argument = rest.pop(0)
        if argument == "--":
            break
        name, equals, value = argument.partition("=")
        if name.startswith("--"):
            name = name.replace("_", "-")
        if name not in options:
            if hint := next((fix for old, fix in _TORCHRUN_ONLY if name.startswith(old)), ""):
                raise UsageError(f"{name} is an option of torchrun, not of horarun. {hint}")
            raise UsageError(f"unknown option {name}{did_you_mean(name, options)}")
        count = options[name]
        if equals and count == 0:
            own_argv += _switch_argv(name, value, options)
            continue
        if equals:
            rest.insert(0, value)
        values, rest = rest[:count], rest[count:]
        if len(values) < count:
            expected = "a value" if count == 1 else f"{count} values"
            raise UsageError(f"option {name} needs {expected}")
        # A single value is joined to its flag, so that it may start with a dash.
        if count != 1:
            own_argv += [name, *values]
        elif values[0].strip():
            own_argv.append(f"{name}={values[0]}")
    return own_argv, rest


def _switch_argv(name: str, value: str, options: Mapping[str, int]) -> list[str]:
    try:
        return switch_argv(name, value, options) if value.strip() else []
    except ValueError as error:
        raise UsageError(f"argument {name}: {error}") from None


def _path(argument: str) -> Path:
    return Path(expanded_path(argument))


def _parse_size(argument: str) -> int:
    try:
        return int(int_in_range(1, MAX_RANKS)(argument))
    except ValueError:
        message = f"{argument!r} is not a whole number of ranks from 1 to {MAX_RANKS:,}"
        raise argparse.ArgumentTypeError(message) from None
