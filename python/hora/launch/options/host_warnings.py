"""Checks of the hosts and racks of a job, and warnings about whatever the job does not use."""

from __future__ import annotations

import argparse
import itertools
import os
import socket
from collections.abc import Mapping, Sequence

from hora._internal.message_text import escape
from hora.config.parsers import did_you_mean
from hora.errors import UsageError
from hora.launch.options.hosts import Host, is_this_host
from hora.membership import native
from hora.membership.store import RACKS
from hora.membership.topology import HostLayout
from hora.membership.unused_resources import unused_allocation_warnings, unused_process_warnings

_MAX_SHOWN = 20


def check_hosts(
    args: argparse.Namespace, hosts: Sequence[Host], environ: Mapping[str, str], layout: HostLayout
) -> list[str]:
    """Returns the warnings about ``hosts``, which may be empty. Raises UsageError like rack_of."""
    used = hosts[: len(layout.sizes)]
    if args.nnodes and args.nnodes > 1:
        used = [Host("localhost", 1, is_local=True)]
    warnings = _hostfile_warnings(args, hosts, environ, len(layout.sizes))
    if args.master_addr and args.nnodes is None and not is_this_host(args.master_addr):
        warnings.append(
            f"--master-addr {escape(args.master_addr)} has no effect: all ranks run on this host. "
            "To form one job with other hosts, also pass --nnodes and --node-rank"
        )
    if len(layout.sizes) > 1 or args.script:
        unplaced = [host.address for host in used if rack_of(host, environ) is None]
        warnings += _rack_warnings(unplaced, environ[RACKS]) if unplaced and args.dry_run else []
    is_measured = environ.get(RACKS, "").strip() == "measure" and not args.script
    if is_measured and args.dry_run:
        warnings += _measurement_warnings(len(layout.sizes))
    if args.slurm or args.mpi or args.script:  # the hosts come from there, or the ranks warn
        return warnings
    outer = {name: value for name, value in os.environ.items() if name != "WORLD_SIZE"}
    return warnings + (
        unused_process_warnings(outer, args.nnodes or 1)
        or unused_allocation_warnings(outer, layout.size, len(layout.sizes))
    )


def _rack_warnings(hosts: Sequence[str], racks: str) -> list[str]:
    """Explains why ``racks`` gives no rack to these hosts."""
    repeated = [host for host in hosts if native.is_in_rack_list(host, racks)]
    warnings = [f"--racks ({RACKS}) repeats the host {host}. List it once" for host in repeated]
    if unlisted := [host for host in hosts if host not in repeated]:
        warnings.append(
            f"--racks ({RACKS}) does not list these hosts exactly once, so the job fails unless it "
            f"has the names that `hostname` prints there: {', '.join(unlisted)}{_rack_hint(racks)}"
        )
    return warnings


def _measurement_warnings(host_count: int) -> list[str]:
    """Returns a warning if the core does not measure the racks of this many hosts."""
    counts = native.measurable_host_counts()
    if host_count in counts:
        return []
    needed = f"{counts[0]} to {counts[-1]} hosts, and this job has {host_count}"
    return [f"--racks measure has no effect: it needs {needed}"]


def _hostfile_warnings(
    args: argparse.Namespace, hosts: Sequence[Host], environ: Mapping[str, str], host_count: int
) -> list[str]:
    """Returns a warning for each part of the list that a job on ``host_count`` hosts ignores."""
    warnings = []
    if ignored := dict.fromkeys(each for host in hosts for each in host.ignored):
        shown = list(itertools.islice(ignored, _MAX_SHOWN))
        if len(ignored) > _MAX_SHOWN:
            shown.append("...")
        warnings.append(f"the list of hosts has entries without effect: {', '.join(shown)}")
    if args.slots_per_host != 1 and not args.script:
        warnings.append("--slots-per-host has no effect without --host-discovery-script")
    rack_cause = advertise_cause = ""
    if host_count == 1 and not args.script:
        rack_cause = advertise_cause = "all ranks are on one host"
    elif args.mpi:
        rack_cause = "mpirun starts the ranks. Pass --racks, or set HORA_RACK on each host"
        advertise_cause = "mpirun starts the ranks. Set HORA_ADVERTISE_ADDRESS on each host"
    if environ.get(RACKS, "").strip():
        rack_cause = f"--racks ({RACKS}) takes precedence"
    if rack_cause and any(host.rack for host in hosts):
        warnings.append(f"the racks in the list of hosts have no effect: {rack_cause}")
    if advertise_cause and any(host.advertise for host in hosts):
        warnings.append(f"advertise= in the list of hosts has no effect: {advertise_cause}")
    return [escape(warning) for warning in warnings]


def rack_of(host: Host, environ: Mapping[str, str]) -> str | None:
    """Returns the rack that the options give to a host, "" if they give none, or None if unknown.

    ``--racks`` has the names that the hosts give themselves, which may differ from those for ssh.
    The agents therefore check the other hosts. Raises UsageError if this host is not in one rack.
    """
    if not (racks := environ.get(RACKS, "").strip()):
        return host.rack and f"rack {host.rack}"
    try:
        label = rack_in_list(socket.gethostname() if host.is_local else host.address, racks)
    except UsageError:
        if host.is_local:
            raise
        return None
    return "" if label == "none" else label


def rack_in_list(host: str, racks: str) -> str:
    """Returns the label that ``--racks`` gives to a host's own name. Raises UsageError."""
    try:
        return native.rack_in_list(host, racks)
    except UsageError as error:
        raise UsageError(f"{error}{_rack_hint(racks)}") from None


def _rack_hint(racks: str) -> str:
    hint = did_you_mean(racks, ["measure"])
    return hint and f". The value is {racks!r}{hint}"
