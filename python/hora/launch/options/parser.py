"""horarun's argument parser, and the separation of its options from the ranks' command."""

from __future__ import annotations

import argparse
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

from hora.config.env_vars import REPLACE_GLOO
from hora.config.parsers import did_you_mean, expanded_path, int_in_range
from hora.errors import UsageError, reraising
from hora.launch.options import flags
from hora.launch.options.elastic_options import ELASTIC
from hora.launch.options.flags import Option, Setting, add_options, argparse_type, integer
from hora.launch.options.host_options import LAUNCHER_ARGUMENTS, LAUNCHERS, NODES, SSH
from hora.launch.output.stdout_ranks import StdoutRanks

MAX_RANKS = 1 << 20
# The prefixes of torchrun's options that horarun lacks, with what replaces them.
_TORCHRUN_ONLY = (
    ("--rdzv-", "Remove it. On several hosts, give --hosts to one horarun, or --nnodes, "
     "--node-rank, --master-addr, --master-port and --secret-file to one on each host"),
    (("--log-dir", "--redirects", "--tee"), "Use --output-dir to save the output of each rank"),
    ("--local-ranks-filter", "Use --stdout-ranks, which takes global ranks"),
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
# --help lists only these options. --help-all lists them first, instead of under their topics.
_COMMON_FLAGS = (
    "-np", "-x", "--replace-gloo", "--horovod", "--output-dir", "--stdout-ranks", "--hosts",
    "--hostfile", "--network-interfaces", "--compress", "--max-restarts", "--min-np", "--dry-run",
    "--help", "--help-all",
)  # fmt: skip
_ADVANCED_DESCRIPTION = "Most jobs need none of the options in the following groups."
_ELASTIC_DESCRIPTION = """\
--max-restarts works with any program. With --min-np, the script must train
inside hvd.elastic.run."""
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


class _Topic(NamedTuple):
    """A group of options in --help-all."""

    title: str
    options: Sequence[Option]
    description: str | None = None
    exclusive_options: Sequence[Option] = ()  # a command line may have only one of these


def _new_parser(program: str, epilog: str) -> OptionParser:
    return OptionParser(
        prog=program,
        usage=f"{program} [-np N] [options] [--] command [arguments ...]",
        description=_DESCRIPTION,
        epilog=epilog,
        formatter_class=partial(argparse.RawDescriptionHelpFormatter, max_help_position=28),
        allow_abbrev=False,
        add_help=False,
    )


def short_help(program: str) -> str:
    """Returns the text of --help, which has only the examples and the common options."""
    options = [option for topic in _TOPICS for option in topic.options]
    parser = _new_parser(program, "An option marked [NAME] sets that variable for the ranks.")
    common = parser.add_argument_group("common options")
    add_options(common, [option for option in options if option.flags[0] in _COMMON_FLAGS])
    return parser.format_help()


def build_parser(program: str) -> OptionParser:
    """Returns the parser for the options. ``split_command`` must remove the command first."""
    parser = _new_parser(program, _EPILOG)
    common = parser.add_argument_group("common options")
    parser.add_argument_group("advanced options", _ADVANCED_DESCRIPTION)
    for topic in _TOPICS:
        group = parser.add_argument_group(topic.title, topic.description)
        if topic.exclusive_options:
            add_options(group.add_mutually_exclusive_group(), topic.exclusive_options)
        for option in topic.options:
            add_options(common if option.flags[0] in _COMMON_FLAGS else group, [option])
    flags.add_horovod_flags(parser)
    return parser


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
            with reraising(ValueError, UsageError, f"argument {name}: "):
                own_argv += flags.switch_argv(name, value, options) if value.strip() else []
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


def _parse_size(argument: str) -> int:
    try:
        return int(int_in_range(1, MAX_RANKS)(argument))
    except ValueError:
        message = f"{argument!r} is not a whole number of ranks from 1 to {MAX_RANKS:,}"
        raise argparse.ArgumentTypeError(message) from None


_JOB = (
    Option(("-np", "-n", "--num-proc"),
           "number of ranks (default with a list of hosts: all their slots)",
           "N", dest="size", type=_parse_size),
    Option(("-m", "--module"), "run the command as a module, like python -m"),
    Option(("-x", "--env"),
           "set an environment variable for the ranks; without VALUE, pass on its current value "
           "(repeatable)", "NAME[=VALUE]", dest="variables", action="append", default=[]),
    Option(("--replace-gloo",),
           f"serve the torch.distributed groups that would use Gloo with hora [{REPLACE_GLOO}]",
           dest=REPLACE_GLOO, action="store_const", const="1"),
    Option(("--horovod",), "make 'import horovod.torch' load hora, and apply HOROVOD_* variables"),
    Option(("--servers",), "also start N parameter servers, for hvd.ParameterServer()",
           "N", type=integer(1, 1024), default=0),
    Option(("--config-file",), "read options from a YAML file", "FILE", type=expanded_path),
)  # fmt: skip
_OUTPUT = (
    Option(("--output-dir", "--output-filename"),
           "also save each rank's raw output as DIR/rank.<N>/stdout and stderr",
           "DIR", dest="directory", type=lambda text: Path(expanded_path(text))),
    Option(("--stdout-ranks",),
           "show the stdout of only these ranks, such as 0 or 0,4-7; the stderr of every rank "
           "still appears", "RANKS", type=argparse_type(StdoutRanks.parse)),
    Option(("--quiet",), "hide the ranks' output, except the end of a failed rank's stderr"),
    Option(("--no-prefix",), "do not prefix lines with the rank"),
    Option(("--prefix-timestamp", "-prefix-timestamp", "--prefix-output-with-timestamp"),
           "prefix lines with the local time"),
)  # fmt: skip
_DIAGNOSTICS = (
    Option(("--dry-run",), "print the command, hosts, ranks and variables, and start nothing"),
    Option(("--verbose",), "print the command, the process ids and the tracebacks of Ctrl-C"),
    Setting(("--log-level",), "HORA_LOG_LEVEL",
            "trace, debug, info, warning, error or off", "LEVEL"),
    Option(("--check-build", "-cb"), "print the available frameworks and backends, and exit"),
    Option(("--version", "-v"), "print the version and exit"),
    Option(("--help", "-h"), "print the examples and the common options, and exit"),
    Option(("--help-all",), "print all options and exit", action="help"),
)  # fmt: skip
_TOPICS = (
    _Topic("job", _JOB),
    _Topic("output", _OUTPUT),
    _Topic("CPUs", flags.CPUS),
    _Topic("GPUs", flags.GPUS),
    _Topic("several hosts, over ssh", SSH),
    _Topic("several hosts, with one horarun on each (like torchrun)", NODES),
    _Topic("Slurm and MPI", LAUNCHER_ARGUMENTS, exclusive_options=LAUNCHERS),
    _Topic("network", flags.NETWORK),
    _Topic("fault-tolerant (elastic) jobs", ELASTIC, _ELASTIC_DESCRIPTION),
    _Topic("timeouts, in seconds", flags.TIMEOUTS),
    _Topic("diagnostics", _DIAGNOSTICS),
)
