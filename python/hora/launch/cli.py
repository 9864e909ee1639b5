"""The ``horarun`` command line: options to a JobSpec, with errors that say what was meant."""

from __future__ import annotations

import argparse
import os
import shlex
import sys
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from hora.config.env_vars import unknown_variable_warnings, get_seconds, normalize_env, normalized_env
from hora.errors import HoraError, UsageError
from hora.launch.external_launcher import (
    ExecCommand,
    mpirun_command,
    srun_command,
    unused_launcher_option_warnings,
)
from hora.launch.job import EXIT_CANNOT_START, Job
from hora.launch.options.command import resolve_command
from hora.launch.options.config_file import config_argv
from hora.launch.options.dry_run import format_dry_run
from hora.launch.options.elastic_options import elastic_spec, external_launcher_warnings, validate_adopt_option
from hora.launch.options.flags import ignored_flag_warnings, settings_from_args
from hora.launch.options.host_options import single_host_warnings, place_ranks
from hora.launch.options.job_spec import JobSpec, NodeSpec, MultiHostSpec
from hora.launch.options.parser import OptionParser, build_parser, split_command
from hora.launch.options.slurm_allocation import validate_slurm_options
from hora.launch.output.streams import OutputStyle, rank_directory
from hora.launch.parameter_servers.start import start_parameter_servers
from hora.launch.ranks.checkpoint_memory import CheckpointMemory
from hora.launch.supervisor.adoption import adopt, open_adoption_socket
from hora.launch.supervisor.supervisor import run_supervised
from hora.membership.detect import ELASTIC_TIMEOUT
from hora.membership.store import needs_store
from hora.membership.topology import HostLayout
from hora.version import __version__

EXIT_USAGE = 2


def parse(argv: Sequence[str], program: str = "horarun") -> JobSpec | None:
    """Returns the job to run; None when only information was asked for, which is then printed.

    Raises UsageError, also for ranks that somebody else would start.
    """
    read = parse_command_line(argv, program)
    if isinstance(read, ExecCommand):
        raise UsageError("--slurm and --mpi: only horarun itself, on a command line, can do that")
    return read


def parse_command_line(argv: Sequence[str], program: str) -> JobSpec | ExecCommand | None:
    """Returns the job to run, or the command that runs it; None after printing information.

    Raises UsageError.
    """
    normalize_env(os.environ)
    parser = build_parser(program)
    options, words = split_command(argv, parser.options())
    given = parser.parse_args(options)
    if given.version:
        print(f"hora {__version__}")
        return None
    if given.check_build:
        return ExecCommand([sys.executable, "-m", "hora.cli", "check", "--build"], os.environ)
    filed = _read_config(given.config_file, parser)
    args = parser.parse_args(filed + options)  # of two flags the last one counts
    if bool(given.hosts) != bool(given.hostfile):  # one of them on the line hides both in the file
        args.hosts, args.hostfile = given.hosts, given.hostfile
    settings, notes = _settings(args, settings_from_args(given), settings_from_args(parser.parse_args(filed)))
    command = resolve_command(words, args.module)
    if args.servers and (args.slurm or args.mpi):
        raise UsageError(
            "--servers is for ranks that horarun starts: for others, start 'hora server' on any "
            "host, and set HORA_SERVERS and HORA_SECRET_FILE for the ranks"
        )
    validate_adopt_option(args)
    validate_slurm_options(args)
    if args.mpi or (args.slurm and not args.min_size):
        hand_over = srun_command if args.slurm else mpirun_command
        handover = hand_over(args, command, settings, os.environ)
        if not args.dry_run:
            return replace(handover, notes=external_launcher_warnings(args))
        print(shlex.join(handover.words))
        return None
    environ = {**os.environ, **settings}
    placement, where = place_ranks(args, environ)
    _refuse_mpi(environ.get("HORA_BACKEND", ""), placement.size, where is not None)
    if args.directory and not args.dry_run:
        _make_writable(args.directory, placement, where)
    style = OutputStyle(not args.no_prefix, args.prefix_timestamp, args.quiet, args.directory)
    notes += ignored_flag_warnings(args) + unused_launcher_option_warnings(args)
    notes += single_host_warnings(args, needs_store(environ)) if where is None else []
    elastic = elastic_spec(args, placement.size)
    settings.pop(ELASTIC_TIMEOUT, None)
    if elastic:  # it also tells the ranks that others may join
        settings[ELASTIC_TIMEOUT] = f"{get_seconds(ELASTIC_TIMEOUT, environ):g}"
        if elastic.min_size == placement.size and "HORA_SPARES" not in environ:
            settings["HORA_SPARES"] = "1"  # all others wait while a new process imports torch
    spec = JobSpec(
        placement, command, settings, style, float(args.grace_period), args.verbose, notes,
        horovod=args.horovod, where=where, elastic=elastic, servers=int(args.servers or 0),
        adoption_timeout_s=get_seconds(ELASTIC_TIMEOUT, environ) if args.adopt else None,
    )  # fmt: skip
    if not args.dry_run:
        return spec
    print(format_dry_run(spec))
    return None


def main(
    argv: Sequence[str] | None = None, program: str = "horarun", function_dir: Path | None = None
) -> int:
    """Runs the command line and returns the exit code: the job's, or 2 for a usage error.

    ``function_dir``: as of ``JobSpec``.
    """
    door = None
    try:
        spec = parse_command_line(sys.argv[1:] if argv is None else argv, program)
        if isinstance(spec, JobSpec) and spec.adoption_timeout_s and not (door := open_adoption_socket(spec.command)):
            return adopt(spec.command)
    except UsageError as error:
        print(f"{program}: {error}\nTry '{program} --help'.", file=sys.stderr)
        return EXIT_USAGE
    if spec is None:
        return 0
    if isinstance(spec, ExecCommand):
        return spec.run()
    try:
        with start_parameter_servers(replace(spec, function_dir=function_dir)) as job:
            is_kept = job.elastic is not None and job.where is None
            memory = CheckpointMemory(range(job.size)) if is_kept else None
            return run_supervised(lambda parent_fd: Job(job, parent_fd, memory, door).run(), goes_on=is_kept)
    except HoraError as error:
        print(f"{program}: no parameter server can run here: {error}", file=sys.stderr)
        return EXIT_CANNOT_START


def _refuse_mpi(backend: str, size: int, has_several_hosts: bool) -> None:
    """Ranks that no mpirun has started know nothing of each other in MPI."""
    is_used = backend == "flat-mpi" or (backend == "mpi" and has_several_hosts)
    if is_used and size > 1:
        raise UsageError(
            f"--backend {backend} (HORA_BACKEND): horarun starts the ranks itself, but only a "
            "launcher of MPI makes them known to each other in MPI: start with mpirun or "
            "horarun --mpi"
        )


def _read_config(path: str | None, parser: OptionParser) -> list[str]:
    return (
        config_argv(path, parser.options(), parser.destinations(), parser.parse_args)
        if path
        else []
    )


def _settings(
    args: argparse.Namespace, flags: Mapping[str, str], filed: Mapping[str, str]
) -> tuple[dict[str, str], list[str]]:
    """Variables for the ranks: flags win over the environment, and that over the file."""
    variables = _variables(args.variables)
    variables.update(normalized_env(variables))
    environ = {**os.environ, **variables}
    settings = {name: value for name, value in filed.items() if name not in environ}
    notes = unknown_variable_warnings(environ)
    if args.horovod:
        from hora.launch.options.horovod_variables import ALIAS_FOLDER, translate

        found = translate(environ)
        settings.update(found.settings)
        if found.unmatched:
            names = ", ".join(found.unmatched)
            notes.append(f"these variables of Horovod mean nothing to hora: {names}")
        folders = [str(ALIAS_FOLDER), *filter(None, [environ.get("PYTHONPATH")])]
        variables["PYTHONPATH"] = os.pathsep.join(folders)
    return {**settings, **flags, **variables}, notes


def _variables(words: Sequence[str]) -> dict[str, str]:
    variables = {}
    for word in words:
        name, equals, value = word.partition("=")
        if not name:
            raise UsageError(f"-x {word}: there is no variable name before '='")
        if not equals and name not in os.environ:
            raise UsageError(f"-x {name}: {name} is not set here; set it or give -x {name}=VALUE")
        variables[name] = value if equals else os.environ[name]
    return variables


def _make_writable(
    directory: Path, placement: HostLayout, where: MultiHostSpec | NodeSpec | None
) -> None:
    """Makes the first rank's folder now, so that a bad path fails before anything starts."""
    node = where.node if isinstance(where, NodeSpec) else 0
    first = placement.ranks_of(node)[0]
    try:
        rank_directory(directory, first, placement.size).mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise UsageError(f"--output-dir {directory}: {error.strerror} ({error.filename})") from None
