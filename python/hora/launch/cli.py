"""The ``horarun`` command: parses the command line into a ``JobSpec`` and runs the job."""

from __future__ import annotations

import argparse
import os
import shlex
import sys
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from hora._internal.descriptor_limit import raise_descriptor_limit
from hora.config.env_vars import (
    REPLACE_GLOO,
    first_invalid_variable,
    get_seconds,
    normalize_env,
    normalized_env,
    unknown_variable_warnings,
)
from hora.errors import HoraError, UsageError
from hora.launch.batch_step import is_batch_script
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
from hora.launch.options.elastic_options import (
    elastic_spec,
    external_launcher_warnings,
    needs_agents,
    restart_limit,
    validate_adopt_option,
)
from hora.launch.options.flags import ignored_flag_warnings, settings_from_args
from hora.launch.options.host_options import place_ranks, single_host_warnings
from hora.launch.options.host_warnings import check_hosts
from hora.launch.options.job_spec import JobSpec, MultiHostSpec, NodeSpec, RestartSpec
from hora.launch.options.parser import build_parser, short_help, split_command
from hora.launch.options.slurm_allocation import validate_slurm_options
from hora.launch.output.streams import OutputStyle, rank_directory
from hora.launch.parameter_servers.start import start_parameter_servers
from hora.launch.ranks.checkpoint_memory import CheckpointMemory
from hora.launch.ranks.hash_seed import hash_seed_setting
from hora.launch.remote.ssh import wait_for_hosts
from hora.launch.supervisor.adoption import adopt, open_adoption_socket
from hora.launch.supervisor.supervisor import run_supervised
from hora.membership.detect import ELASTIC_TIMEOUT
from hora.membership.offers import export_network_settings
from hora.membership.restarts import restart_variables
from hora.membership.store import needs_store
from hora.membership.topology import HostLayout
from hora.version import __version__

EXIT_USAGE = 2
_AUTOLOAD = "TORCH_DEVICE_BACKEND_AUTOLOAD"


def parse(argv: Sequence[str], program: str = "horarun") -> JobSpec | None:
    """Returns the job to run, or None after printing information such as the version.

    Raises UsageError for invalid options, and for a job that would run under srun or mpirun.
    """
    parsed = parse_command_line(argv, program)
    if isinstance(parsed, ExecCommand):
        raise UsageError("--slurm and --mpi work only on horarun's own command line")
    return parsed


def parse_command_line(argv: Sequence[str], program: str) -> JobSpec | ExecCommand | None:
    """Returns the job to run or the command to exec, or None after printing information.

    Raises UsageError.
    """
    normalize_env(os.environ)
    parser = build_parser(program)
    options, arguments = split_command(argv, parser.options())
    given = parser.parse_args(options)
    if given.help or given.version:
        print(short_help(program).rstrip() if given.help else f"hora {__version__}")
        return None
    if given.check_build:
        return ExecCommand([sys.executable, "-m", "hora.cli", "check", "--build"], os.environ)
    from_file = config_argv(given.config_file, parser) if given.config_file else []
    args = parser.parse_args(from_file + options)  # the last occurrence of a flag wins
    if bool(given.hosts) != bool(given.hostfile):  # either flag overrides both keys of the file
        args.hosts = given.hosts
        args.hostfile = given.hostfile
    settings, warnings = _settings(
        args, settings_from_args(given), settings_from_args(parser.parse_args(from_file))
    )
    follows_hosts = bool(options) and options[-1].startswith(("-H=", "--hosts="))
    command = resolve_command(arguments, args.module, follows_hosts=follows_hosts)
    args.arguments = arguments[1:]
    if args.servers and (args.slurm or args.mpi):
        raise UsageError(
            "--servers is for ranks that horarun starts: for others, start 'hora server' on any "
            "host, and set HORA_SERVERS and HORA_SECRET_FILE for the ranks"
        )
    validate_adopt_option(args)
    max_restarts = restart_limit(args)
    validate_slurm_options(args)
    if args.mpi or (args.slurm and not needs_agents(args)):
        build_command = srun_command if args.slurm else mpirun_command
        external = build_command(args, command, settings)
        if args.slurm and is_batch_script(os.environ):
            external = replace(external, grace_s=float(args.grace_period))
        warnings = [*external.warnings, *external_launcher_warnings(args)]
        if not args.dry_run:
            return replace(external, warnings=warnings)
        print(shlex.join(external.argv), *(f"note: {each}" for each in warnings), sep="\n")
        return None
    spec = _job_spec(args, command, settings, warnings)
    if args.max_restarts is not None and not (spec.elastic or isinstance(spec.cluster, NodeSpec)):
        spec = _with_restarts(spec, max_restarts, {**os.environ, **settings})
    if not args.dry_run:
        return spec
    print(format_dry_run(spec))
    return None


def _job_spec(
    args: argparse.Namespace, command: Sequence[str], given: Mapping[str, str], warnings: list[str]
) -> JobSpec:
    """Returns the job whose ranks this launcher starts. Raises UsageError."""
    settings = dict(given)
    environ = {**os.environ, **settings}
    layout, cluster, hosts = place_ranks(args, environ)
    warnings += check_hosts(args, hosts, environ, layout)
    _validate_backend(environ.get("HORA_BACKEND", ""), layout.size, cluster is not None)
    if args.directory and not args.dry_run:
        _create_output_directory(args.directory, layout, cluster)
    if args.stdout_ranks and not args.script:  # host discovery may add ranks
        args.stdout_ranks.validate(layout.size)
    style = OutputStyle(
        prefix=not args.no_prefix,
        timestamp=args.prefix_timestamp,
        quiet=args.quiet,
        directory=args.directory,
        stdout_ranks=args.stdout_ranks,
    )
    warnings += ignored_flag_warnings(args) + unused_launcher_option_warnings(args)
    warnings += single_host_warnings(args, needs_store(environ)) if cluster is None else []
    elastic = elastic_spec(args, layout.size)
    settings.pop(ELASTIC_TIMEOUT, None)
    if elastic:  # the variable also tells the ranks that the job is elastic
        settings[ELASTIC_TIMEOUT] = f"{get_seconds(ELASTIC_TIMEOUT, environ):g}"
        if elastic.min_size == layout.size and "HORA_SPARES" not in environ:
            # Without a spare, all ranks would wait while a replacement imports torch
            settings["HORA_SPARES"] = "1"
    return JobSpec(
        layout,
        command,
        settings,
        style,
        float(args.grace_period),
        args.verbose,
        warnings,
        horovod=args.horovod,
        cluster=cluster,
        elastic=elastic,
        servers=args.servers,
        master_port=args.master_port or 0,
        adoption_timeout_s=get_seconds(ELASTIC_TIMEOUT, environ) if args.adopt else None,
    )


def _with_restarts(spec: JobSpec, limit: int, environ: Mapping[str, str]) -> JobSpec:
    settings = {**spec.settings, **restart_variables(limit, spec.job_id)}
    if limit and "HORA_SPARES" not in environ:
        settings["HORA_SPARES"] = str(max(spec.layout.sizes))
    restarts = RestartSpec(limit, get_seconds(ELASTIC_TIMEOUT, environ)) if limit else None
    return replace(spec, settings=settings, restarts=restarts)


def _with_hash_seed(spec: JobSpec) -> JobSpec:
    seed = hash_seed_setting({**os.environ, **spec.settings})
    return replace(spec, settings={**spec.settings, **seed})


def main(
    argv: Sequence[str] | None = None, program: str = "horarun", function_dir: Path | None = None
) -> int:
    """Runs the command line. Returns the job's exit code, or 2 for a usage error.

    ``function_dir`` is set by ``hora.run``; see ``JobSpec``.
    """
    adoption_socket = None
    try:
        spec = parse_command_line(sys.argv[1:] if argv is None else argv, program)
        if (
            isinstance(spec, JobSpec)
            and spec.adoption_timeout_s
            and not (adoption_socket := open_adoption_socket(spec.command))
        ):
            return adopt(spec.command)
    except UsageError as error:
        print(f"{program}: {error}\nTry '{program} --help'.", file=sys.stderr)
        return EXIT_USAGE
    if spec is None:
        return 0
    if isinstance(spec, ExecCommand):
        return spec.run()
    spec = _with_hash_seed(spec)
    can_grow = spec.elastic is not None and spec.elastic.script
    raise_descriptor_limit(None if can_grow else spec.size)
    if isinstance(spec.cluster, MultiHostSpec):
        wait_for_hosts(spec.cluster)
    export_network_settings(spec.local_settings)
    try:
        with start_parameter_servers(replace(spec, function_dir=function_dir)) as job:
            can_restart = job.elastic is not None and job.cluster is None
            memory = CheckpointMemory(range(job.size)) if can_restart else None
            return run_supervised(
                lambda parent_fd: Job(job, parent_fd, memory, adoption_socket).run(),
                restart=can_restart,
            )
    except (HoraError, OSError) as error:
        print(f"{program}: cannot start the parameter servers: {error}", file=sys.stderr)
        return EXIT_CANNOT_START


def _validate_backend(backend: str, size: int, has_several_hosts: bool) -> None:
    """Rejects "hora", and the MPI backends for ranks that no MPI launcher has started."""
    if backend.strip().lower() == "hora":
        raise UsageError(first_invalid_variable({"HORA_BACKEND": backend}))
    is_used = backend == "flat-mpi" or (backend == "mpi" and has_several_hosts)
    if is_used and size > 1:
        raise UsageError(
            f"--backend {backend} (HORA_BACKEND) needs ranks that an MPI launcher has started: "
            "start with mpirun or horarun --mpi"
        )


def _settings(
    args: argparse.Namespace, flags: Mapping[str, str], from_file: Mapping[str, str]
) -> tuple[dict[str, str], list[str]]:
    """Returns the ranks' variables and any warnings. Priority: flags, environment, config file."""
    variables = _variables(args.variables)
    variables.update(normalized_env(variables))
    environ = {**os.environ, **variables}
    settings = {name: value for name, value in from_file.items() if name not in environ}
    warnings = unknown_variable_warnings(environ)
    given = {**settings, **environ, **flags, **variables}
    is_replaced = given.get(REPLACE_GLOO) == "1"
    if is_replaced and environ.get(_AUTOLOAD, "1") != "1":
        raise UsageError(
            f"--replace-gloo ({REPLACE_GLOO}): {_AUTOLOAD}={environ[_AUTOLOAD]} prevents PyTorch "
            f"from loading hora. Unset {_AUTOLOAD}"
        )
    if args.horovod:
        from hora.launch.options.horovod_variables import horovod_settings, python_path_with_alias

        translated, unmatched = horovod_settings(environ)
        settings.update(translated)
        warnings += unmatched
        variables["PYTHONPATH"] = python_path_with_alias(environ)
    return {**settings, **flags, **variables}, warnings


def _variables(arguments: Sequence[str]) -> dict[str, str]:
    variables = {}
    for argument in arguments:
        name, equals, value = argument.partition("=")
        if not name:
            raise UsageError(f"-x {argument}: there is no variable name before '='")
        if not equals and name not in os.environ:
            raise UsageError(f"-x {name}: {name} is not set here; set it or give -x {name}=VALUE")
        variables[name] = value if equals else os.environ[name]
    return variables


def _create_output_directory(
    directory: Path, layout: HostLayout, cluster: MultiHostSpec | NodeSpec | None
) -> None:
    """Creates the first rank's directory, so that a bad path fails before any rank starts."""
    node = cluster.node if isinstance(cluster, NodeSpec) else 0
    first = layout.ranks_of(node)[0]
    try:
        rank_directory(directory, first, layout.size).mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise UsageError(f"--output-dir {directory}: {error.strerror} ({error.filename})") from None
