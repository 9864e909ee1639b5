"""The options that say where ranks run, and what they amount to."""

from __future__ import annotations

import argparse
import os
import shlex
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from hora.config.env_vars import get_seconds
from hora.config.parsers import expanded_path, seconds, int_in_range
from hora.errors import ResourceError, UsageError
from hora.launch.options.elastic_options import discovery_script
from hora.launch.options.flags import Setting, add_settings, settings_from_args, argparse_type
from hora.launch.options.gpu_slices import visible_gpus
from hora.launch.options.hosts import Host, read_hosts
from hora.launch.options.job_spec import NodeSpec, MultiHostSpec, SshOptions
from hora.launch.options.slurm_allocation import allocated_hosts
from hora.membership.detect import ELASTIC_TIMEOUT
from hora.membership.secret_file import VARIABLE as SECRET_FILE
from hora.membership.store import INTERFACES
from hora.membership.topology import HostLayout

_MASTER_PORT = 29500  # torchrun's
_MOST_NODES = 1 << 16
_COUNTED = ("gpu", "cpu", "auto")
_NETWORK = (
    Setting(("--network-interfaces", "--network-interface"), INTERFACES,
            "names or networks (eth0,10.0.0.0/8) that may be listened on; the first that is up "
            "counts, on each host; by default the way to the other hosts", "I"),
)  # fmt: skip
_SECRET = (
    Setting(("--secret-file",), SECRET_FILE,
            "with --nnodes: 64 hexadecimal digits, the same on all nodes, mode 0600", "F"),
)  # fmt: skip
# What one host has no use for: the flag and its destination.
_SEVERAL_ONLY = {
    "ssh_port": "--ssh-port", "ssh_identity_file": "--ssh-identity-file", INTERFACES:
    "--network-interfaces", "ssh_options": "--ssh-option", "remote_python": "--remote-python",
    "host_failures": "--host-failures",
}  # fmt: skip


def add_host_options(parser: argparse.ArgumentParser) -> None:
    """Adds them in two groups: one launcher for all hosts, and one on each."""
    hosts = parser.add_argument_group("several hosts, started from here by ssh")
    hosts.add_argument(
        "--hosts", "-H", metavar="H:N,…", help="hosts and how many ranks each has room for"
    )
    hosts.add_argument(
        "--hostfile", "-hostfile", type=expanded_path, metavar="F",
        help="the same from a file: lines of HOST slots=N or HOST:N, # comments",
    )  # fmt: skip
    hosts.add_argument("--ssh-port", "-p", type=argparse_type(int_in_range(1, 65535)), metavar="P",
                       help="ssh's port on the hosts")  # fmt: skip
    hosts.add_argument(
        "--ssh-identity-file", "-i", type=expanded_path, metavar="F", help="ssh's private key"
    )
    hosts.add_argument(
        "--ssh-option", dest="ssh_options", action="append", default=[], metavar="O",
        help="passed on as ssh -o O (repeatable); all else is as in your ~/.ssh/config",
    )  # fmt: skip
    hosts.add_argument(
        "--remote-python", default="", metavar="F",
        help="the other hosts' Python (default: the same path as here)",
    )  # fmt: skip
    hosts.add_argument(
        "--connect-timeout", type=argparse_type(seconds(3600, low=0.1)), default="4", metavar="S",
        help="give up on a host whose sshd does not answer (default 4); the login may take 6 more",
    )  # fmt: skip
    add_settings(hosts, _NETWORK)
    nodes = parser.add_argument_group("several hosts, horarun started once on each (as torchrun)")
    nodes.add_argument(
        "--nproc-per-node", dest="per_node", type=argparse_type(_per_node), metavar="N",
        help="ranks on each host; gpu, cpu: as many as this host has of them; auto: gpu, or cpu "
        "where there is none",
    )  # fmt: skip
    nodes.add_argument("--standalone", action="store_true", help="one host: this one")
    nodes.add_argument("--nnodes", type=_nodes, metavar="N", help="number of hosts")
    nodes.add_argument("--node-rank", type=argparse_type(int_in_range(0, _MOST_NODES)), metavar="R",
                       help="this host's number, from 0")  # fmt: skip
    nodes.add_argument("--master-addr", metavar="A", help="an address of host 0")
    nodes.add_argument(
        "--master-port", type=argparse_type(int_in_range(1, 65534)), metavar="P",
        help=f"host 0 listens there (default {_MASTER_PORT}); the ranks' MASTER_PORT is the next",
    )  # fmt: skip
    add_settings(nodes, _SECRET)
    others = parser.add_argument_group("ranks that somebody else starts")
    starter = others.add_mutually_exclusive_group()
    starter.add_argument("--slurm", action="store_true",
                         help="srun, in the allocation of sbatch or salloc; with --min-np, the "
                         "job outlives ranks and nodes")  # fmt: skip
    starter.add_argument("--mpi", action="store_true",
                         help="the mpirun on PATH (Open MPI, MPICH), also on -H hosts")  # fmt: skip
    others.add_argument("--slurm-options", metavar="'…'", help="more options for srun")
    others.add_argument("--mpi-args", metavar="'…'", help="more options for mpirun")


def place_ranks(
    args: argparse.Namespace, environ: Mapping[str, str]
) -> tuple[HostLayout, MultiHostSpec | NodeSpec | None]:
    """How many ranks each host gets, and who starts them. Raises UsageError.

    ``environ`` is what the ranks will see of the settings. May block in the resolver.
    """
    if args.standalone:
        _refuse_hosts(args)
    if args.nnodes is not None and int(args.nnodes) > 1:
        return _one_of_several(args, environ)
    for flag in ("node_rank", "master_addr", "master_port"):
        value = getattr(args, flag)
        if value is not None and args.nnodes is None:
            raise UsageError(f"--{flag.replace('_', '-')} {value} needs --nnodes")
    node = int(args.node_rank or 0)
    if node > 0:
        raise UsageError(f"--node-rank {node} is not below --nnodes {args.nnodes}")
    hosts, size = hosts_and_size(args)
    placement = HostLayout.fill([host.slots for host in hosts] or [size], size)
    used = hosts[: len(placement.sizes)]
    if not args.script and (not used or (len(used) == 1 and used[0].is_local)):
        return placement, None
    ssh = SshOptions(
        int(args.ssh_port) if args.ssh_port else None,
        args.ssh_identity_file,
        tuple(args.ssh_options),
        args.remote_python,
        float(args.connect_timeout),
    )
    return placement, MultiHostSpec(used, ssh)


def hosts_and_size(args: argparse.Namespace) -> tuple[tuple[Host, ...], int]:
    """The hosts that were named, none for this one alone, and how many ranks there shall be.

    Raises UsageError when the options do not say, or contradict each other.
    """
    script = discovery_script(args)
    if args.slurm:
        hosts = allocated_hosts(os.environ, split_option_value("--slurm-options", args.slurm_options))
    elif script:
        timeout_s = get_seconds(ELASTIC_TIMEOUT, {**os.environ, **settings_from_args(args)})
        hosts = script.wait_for(int(args.min_size or args.size or 1), timeout_s)
    else:
        hosts = read_hosts(args.hosts, args.hostfile)
    per_node = _count_per_node(args.per_node)
    if per_node:
        hosts = tuple(replace(host, slots=per_node) for host in hosts)
    return hosts, _size(args, hosts, per_node)


def split_option_value(flag: str, text: str | None) -> list[str]:
    """An option's value as a shell would divide it. Raises UsageError for an open quote."""
    try:
        return shlex.split(text or "")
    except ValueError as error:
        raise UsageError(f"{flag} {text!r}: {error}") from None


def single_host_warnings(given: argparse.Namespace, uses_network: bool = False) -> list[str]:
    """One line on options that a job on this host has no use for."""
    flags = [
        flag for name, flag in _SEVERAL_ONLY.items()
        if getattr(given, name, None) and not (name == INTERFACES and uses_network)
    ]  # fmt: skip
    have = "has" if len(flags) == 1 else "have"
    because = "all ranks are on this host, which needs no network"
    return [f"{', '.join(flags)} {have} no effect: {because}"] if flags else []


def _size(args: argparse.Namespace, hosts: tuple[Host, ...], per_node: int | None) -> int:
    """The number of ranks: -np, or else what the other options amount to."""
    slots = sum(host.slots for host in hosts) or None
    per_node = None if slots else per_node
    size = args.size or slots or per_node or args.max_size or args.min_size
    if slots and (args.max_size or args.script):
        size = min(slots, int(args.max_size or size))
    if size is None:
        raise UsageError("how many ranks? Give -np N")
    size = int(size)
    if per_node and per_node != size:
        raise UsageError(f"-np {size} with --nproc-per-node {per_node} on one host: give one")
    if slots is not None and size > slots:
        where = "--hosts" if args.hosts else "the allocation" if args.slurm else "--hostfile"
        raise UsageError(f"-np {size}, but {where} has room for {slots}")
    return size


def _one_of_several(
    args: argparse.Namespace, environ: Mapping[str, str]
) -> tuple[HostLayout, NodeSpec]:
    count = int(args.nnodes)
    if args.hosts or args.hostfile:
        raise UsageError(f"--nnodes {count} with --hosts or --hostfile: one of them starts ranks")
    if args.node_rank is None or args.master_addr is None:
        missing = "--node-rank" if args.node_rank is None else "--master-addr"
        raise UsageError(f"--nnodes {count} needs {missing}")
    node = int(args.node_rank)
    if node >= count:
        raise UsageError(f"--node-rank {node} is not below --nnodes {count}")
    size = args.size and int(args.size)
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
    port = int(args.master_port or _MASTER_PORT)
    where = NodeSpec(node, args.master_addr, port, Path(secret))
    return HostLayout((per_node,) * count), where


def _refuse_hosts(args: argparse.Namespace) -> None:
    given = [flag for flag, value in (("--hosts", args.hosts), ("--hostfile", args.hostfile),
                                      ("--master-addr", args.master_addr)) if value]  # fmt: skip
    given += [f"--nnodes {args.nnodes}"] if int(args.nnodes or 1) > 1 else []
    if given:
        raise UsageError(f"--standalone is for this host alone: drop it, or {', '.join(given)}")


def _per_node(word: str) -> str:
    """A number, or one of torchrun's words. Raises ValueError."""
    if word.strip().lower() in _COUNTED:
        return word.strip().lower()
    try:
        return int_in_range(1, 1 << 20)(word)
    except ValueError as error:
        raise ValueError(f"{error}, gpu, cpu or auto") from None


def _count_per_node(word: str | None) -> int | None:
    """Counts what the word stands for; blocks while the GPUs are asked for. Raises UsageError."""
    if word not in _COUNTED:
        return None if word is None else int(word)
    gpus, why = 0, "this host has none that may be used"
    if word != "cpu":
        try:
            gpus = len(visible_gpus(os.environ))
        except ResourceError as error:
            why = str(error)
    if word == "gpu" and not gpus:
        raise UsageError(f"--nproc-per-node gpu: {why}")
    return gpus or len(os.sched_getaffinity(0))


def _nodes(word: str) -> str:
    min_size, colon, max_size = word.partition(":")
    if colon and min_size != max_size:
        raise argparse.ArgumentTypeError(
            f"{word!r}: the number of nodes is fixed (for an elastic job, see --min-np)"
        )
    return str(argparse_type(int_in_range(1, _MOST_NODES))(min_size))
