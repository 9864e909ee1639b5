"""The options that determine the hosts of a job and the number of ranks on each."""

from __future__ import annotations

import argparse
import os
import re
import shlex
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from hora._internal.ports import exhausted_error, port_range
from hora.config.env_vars import get_seconds
from hora.config.parsers import expanded_path, int_in_range, seconds
from hora.errors import ResourceError, UsageError, reraising
from hora.launch.options.elastic_options import discovery_script
from hora.launch.options.flags import Option, Setting, argparse_type, integer, settings_from_args
from hora.launch.options.gpu_slices import visible_gpus
from hora.launch.options.hosts import Host, read_hosts
from hora.launch.options.job_spec import MultiHostSpec, NodeSpec, SshOptions
from hora.launch.options.slurm_allocation import allocated_hosts
from hora.membership.detect import ELASTIC_TIMEOUT
from hora.membership.secret_file import VARIABLE as SECRET_FILE
from hora.membership.store import ADVERTISE_ADDRESS, INTERFACES
from hora.membership.topology import HostLayout

_MASTER_PORT = 29500  # as in torchrun
_MAX_NODES = 1 << 16
_DEVICE_KEYWORDS = ("gpu", "cpu", "auto")
_SIZE_OPTION = re.compile(
    r"(-np?|-H|--(np|num.proc|nproc.per.node|hosts|hostfile|min.np|slurm))(=.*)?"
)
# The flags that have no effect on a single host, keyed by argparse destination.
_MULTI_HOST_ONLY = {
    "ssh_port": "--ssh-port", "ssh_identity_file": "--ssh-identity-file", INTERFACES:
    "--network-interfaces", "ssh_options": "--ssh-option", "remote_python": "--remote-python",
    "host_failures": "--host-failures",
}  # fmt: skip


def place_ranks(
    args: argparse.Namespace, environ: Mapping[str, str]
) -> tuple[HostLayout, MultiHostSpec | NodeSpec | None, tuple[Host, ...]]:
    """Returns the number of ranks on each host, how to reach the hosts, and the listed hosts.

    The second item is None if all ranks are on this host. ``environ`` is the ranks' environment.
    Raises UsageError. May block on name resolution.
    """
    if args.standalone:
        _validate_standalone(args)
    if args.nnodes and args.nnodes > 1:
        return *_place_node(args, environ), ()
    node = int(args.node_rank or 0)
    if node > 0 and args.nnodes is None:
        raise UsageError(f"--node-rank {node} needs --nnodes")
    if node > 0:
        raise UsageError(f"--node-rank {node} is not below --nnodes {args.nnodes}")
    hosts, size = hosts_and_size(args)
    layout = HostLayout.fill([host.slots for host in hosts] or [size], size)
    used = hosts[: len(layout.sizes)]
    if not args.script and (not used or (len(used) == 1 and used[0].is_local)):
        return layout, None, hosts
    for flag in ("node_rank", "master_addr", "master_port"):
        value = getattr(args, flag)
        if value is not None and args.nnodes is None:
            raise UsageError(
                f"--{flag.replace('_', '-')} {value} has no effect with a list of hosts. Remove "
                "it, or start one horarun on each host with --nnodes"
            )
    environ = {**os.environ, **settings_from_args(args)}
    ssh = SshOptions(
        args.ssh_port,
        args.ssh_identity_file,
        tuple(args.ssh_options),
        args.remote_python,
        float(args.connect_timeout or get_seconds("HORA_START_TIMEOUT_SECONDS", environ)),
        float(args.wait_for_hosts or 0),
    )
    ranks_per_host = hosts[0].slots if args.per_node else None
    return layout, MultiHostSpec(used, ssh, hosts[len(used) :], ranks_per_host), hosts


def hosts_and_size(args: argparse.Namespace) -> tuple[tuple[Host, ...], int]:
    """Returns the listed hosts (empty for a local job) and the number of ranks.

    Raises UsageError if the options are incomplete or contradictory.
    """
    script = discovery_script(args)
    if (args.slurm or args.mpi) and ADVERTISE_ADDRESS in settings_from_args(args):
        raise UsageError(
            "--advertise-address describes one host, but --slurm and --mpi would pass it to all. "
            f"Set {ADVERTISE_ADDRESS} on each host instead"
        )
    if args.slurm:
        options = split_option_value("--slurm-options", args.slurm_options)
        wanted = args.max_size or args.min_size or 1
        hosts = allocated_hosts(options, args.size, wanted, may_overcommit=not args.max_size)
    elif script:
        timeout_s = get_seconds(ELASTIC_TIMEOUT, {**os.environ, **settings_from_args(args)})
        hosts = script.wait_for(args.min_size or args.size or 1, timeout_s)
    else:
        hosts = read_hosts(args.hosts, args.hostfile)
    per_node = _count_per_node(args.per_node)
    if per_node:
        hosts = tuple(replace(host, slots=per_node) for host in hosts)
    return hosts, _job_size(args, hosts, per_node)


def split_option_value(flag: str, text: str | None) -> list[str]:
    """Splits an option's value like a shell. Raises UsageError for an unclosed quote."""
    with reraising(ValueError, UsageError, f"{flag} {text!r}: "):
        return shlex.split(text or "")


def single_host_warnings(given: argparse.Namespace, uses_network: bool = False) -> list[str]:
    """Returns a warning, if needed, about the options that have no effect on a single host."""
    flags = [
        flag
        for name, flag in _MULTI_HOST_ONLY.items()
        if getattr(given, name, None) and not (name == INTERFACES and uses_network)
    ]
    have = "has" if len(flags) == 1 else "have"
    reason = "all ranks are on this host, which needs no network"
    return [f"{', '.join(flags)} {have} no effect: {reason}"] if flags else []


def _job_size(args: argparse.Namespace, hosts: tuple[Host, ...], per_node: int | None) -> int:
    """Returns the number of ranks: -np, or the number that the other options imply."""
    slots = sum(host.slots for host in hosts) or None
    per_node = None if slots else per_node
    size: int | None = args.size or slots or per_node or args.max_size or args.min_size
    if slots and (args.max_size or args.script):
        size = min(slots, args.max_size or args.size or slots)
    if size is None:
        late = [each for each in args.arguments if _SIZE_OPTION.fullmatch(each)]
        fix = f"Put {late[0].partition('=')[0]} before the command" if late else "Give -np N"
        reason = ", which gets all the arguments after it" if late else ""
        raise UsageError(f"the number of ranks is missing. {fix}{reason}")
    if per_node and per_node != size:
        raise UsageError(f"-np {size} with --nproc-per-node {per_node} on one host: give one")
    if slots is not None and size > slots:
        source = "--hosts" if args.hosts else "the allocation" if args.slurm else "--hostfile"
        noun = "slot" if slots == 1 else "slots"
        raise UsageError(
            f"-np {size}, but {source} has only {slots} {noun}. Lower -np, or add slots"
        )
    return size


def _place_node(
    args: argparse.Namespace, environ: Mapping[str, str]
) -> tuple[HostLayout, NodeSpec]:
    count = args.nnodes
    size = args.size
    if args.hosts or args.hostfile:
        raise UsageError(f"--nnodes {count} cannot be combined with --hosts or --hostfile")
    if args.node_rank is None or args.master_addr is None:
        missing = "--node-rank" if args.node_rank is None else "--master-addr"
        raise UsageError(f"--nnodes {count} needs {missing}")
    node = int(args.node_rank)
    if node >= count:
        raise UsageError(f"--node-rank {node} is not below --nnodes {count}")
    if args.per_node is None and (size is None or size % count):
        raise UsageError(f"--nnodes {count} needs --nproc-per-node, the ranks on each host")
    per_node = _count_per_node(args.per_node) or size // count
    if size not in (None, per_node * count):
        raise UsageError(f"-np {size} is not {count} nodes × {per_node} ranks")
    secret = environ.get(SECRET_FILE)
    if not secret:
        raise UsageError(
            f"--nnodes {count} needs --secret-file (or {SECRET_FILE}): the same file on all nodes, "
            "made with (umask 077; openssl rand -hex 32 > FILE)"
        )
    port = args.master_port or _default_master_port(environ, args.servers)
    return HostLayout((per_node,) * count), NodeSpec(node, args.master_addr, port, Path(secret))


def _default_master_port(environ: Mapping[str, str], servers: int) -> int:
    """Returns the store's port, which MASTER_PORT and the ports of the servers follow."""
    allowed = port_range(environ)
    if 0 < len(allowed) < 2 + servers:
        raise UsageError(str(exhausted_error(allowed)))
    return allowed[0] if allowed else _MASTER_PORT


def _validate_standalone(args: argparse.Namespace) -> None:
    given = [
        flag
        for flag, value in (
            ("--hosts", args.hosts),
            ("--hostfile", args.hostfile),
            ("--master-addr", args.master_addr),
        )
        if value
    ]
    given += [f"--nnodes {args.nnodes}"] if args.nnodes and args.nnodes > 1 else []
    if given:
        raise UsageError(f"--standalone is for this host alone: drop it, or {', '.join(given)}")


def _parse_per_node(text: str) -> str:
    """Accepts a number or one of torchrun's keywords. Raises ValueError."""
    if text.lower() in _DEVICE_KEYWORDS:
        return text.lower()
    try:
        return int_in_range(1, 1 << 20)(text)
    except ValueError as error:
        raise ValueError(f"{error}, gpu, cpu or auto") from None


def _count_per_node(text: str | None) -> int | None:
    """Resolves a keyword to a number. Blocks while it lists the GPUs. Raises UsageError."""
    if text not in _DEVICE_KEYWORDS:
        return None if text is None else int(text)
    gpus = 0
    reason = "this host has no usable GPU"
    if text != "cpu":
        try:
            gpus = len(visible_gpus(os.environ))
        except ResourceError as error:
            reason = str(error)
    if text == "gpu" and not gpus:
        raise UsageError(f"--nproc-per-node gpu: {reason}")
    return gpus or len(os.sched_getaffinity(0))


def _parse_nnodes(text: str) -> int:
    min_size, colon, max_size = text.partition(":")
    if colon and min_size != max_size:
        raise argparse.ArgumentTypeError(
            f"{text!r}: the number of nodes is fixed (for an elastic job, see --min-np)"
        )
    return int(integer(1, _MAX_NODES)(min_size))


SSH = (
    Option(("--hosts", "-H"), "hosts and their slots (the maximum number of ranks on each)",
           "HOST:N,..."),
    Option(("--hostfile", "-hostfile"),
           "file with one 'HOST slots=N' or 'HOST:N' per line (up to 1 MiB); # starts a comment",
           "FILE", type=expanded_path),
    Option(("--wait-for-hosts",),
           "retry for up to S seconds while a host's name does not resolve or its sshd is not up",
           "S", type=argparse_type(seconds(86400, 0))),
    Option(("--ssh-port", "-p"), "ssh port of the hosts", "PORT", type=integer(1, 65535)),
    Option(("--ssh-identity-file", "-i"), "ssh private key", "FILE", type=expanded_path),
    Option(("--ssh-option",),
           "passed to ssh as -o OPTION, in addition to ~/.ssh/config (repeatable)",
           "OPTION", dest="ssh_options", action="append", default=[]),
    Option(("--remote-python",),
           "Python interpreter on the other hosts, also for a command that starts with python or "
           "python3 (default: the same path as here)",
           "PATH", default=""),
    Option(("--connect-timeout",),
           "time for a host's sshd to answer; the login may take 6 s more (default: the start "
           "timeout)", "SEC", type=argparse_type(seconds(3600, low=0.1))),
)  # fmt: skip
NODES = (
    Option(("--nnodes",), "number of nodes", "N", type=_parse_nnodes),
    Option(("--nproc-per-node",),
           "ranks per node: a number, gpu (one per GPU), cpu (one per CPU) or auto (gpu if there "
           "is a GPU, otherwise cpu)", "N", dest="per_node", type=argparse_type(_parse_per_node)),
    Option(("--node-rank",), "index of this node, starting at 0",
           "N", type=argparse_type(int_in_range(0, _MAX_NODES))),  # as text, 0 counts as given
    Option(("--master-addr",), "name or address of node 0; ignored on one host", "ADDRESS"),
    Option(("--master-port",),
           "rendezvous port on node 0; the ranks get PORT + 1 as MASTER_PORT (default: the first "
           f"port of --port-range, or {_MASTER_PORT}); on one host, the ranks get PORT itself",
           "PORT", type=integer(1, 65534)),
    Setting(("--secret-file",), SECRET_FILE,
            "file with the job key: 64 hexadecimal digits, mode 0600, the same on all nodes",
            "FILE"),
    Option(("--standalone",), "run on this host only"),
)  # fmt: skip
LAUNCHERS = (
    Option(("--slurm",),
           "start the ranks with srun, inside an sbatch or salloc allocation; with --min-np, the "
           "job survives the loss of ranks and nodes"),
    Option(("--mpi",),
           "start the ranks with the mpirun on PATH (Open MPI or MPICH); works with --hosts"),
)  # fmt: skip
LAUNCHER_ARGUMENTS = (
    Option(("--slurm-options",), "extra srun arguments, in quotes", "ARGS"),
    Option(("--mpi-args",), "extra mpirun arguments, in quotes", "ARGS"),
)
