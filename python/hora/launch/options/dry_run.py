"""The output of ``--dry-run``."""

from __future__ import annotations

import contextlib
import os
import shlex

from hora._internal.message_text import ranges_text
from hora.config.env_vars import VARIABLES
from hora.errors import UsageError
from hora.launch.options.cpu_binding import rank_cpus
from hora.launch.options.host_warnings import rack_of
from hora.launch.options.hosts import Host
from hora.launch.options.job_spec import JobSpec, MultiHostSpec, NodeSpec


def format_dry_run(spec: JobSpec) -> str:
    """Describes the job. Omits the values of non-hora variables, because they may be secret."""
    lines = [f"command: {shlex.join(spec.command)}"]
    for node, count in enumerate(spec.layout.sizes):
        ranks = spec.layout.ranks_of(node)
        label = f"ranks {ranks[0]}-{ranks[-1]}" if count > 1 else f"rank {ranks[0]}"
        lines.append(f"{label}: {_describe_host(spec, node)}")
    if isinstance(spec.cluster, MultiHostSpec):
        lines += [f"no ranks: {_describe_listed(spec, host)}" for host in spec.cluster.standby]
    lines += _describe_binding(spec)
    for name, value in sorted(spec.settings.items()):
        lines.append(f"variable: {name}={value}" if name[:5] == "HORA_" else f"variable: {name}")
    for name in sorted(VARIABLES.keys() - spec.settings.keys()):
        if inherited := os.environ.get(name):
            lines.append(f"variable: {name}={inherited} (inherited)")
    if spec.style.directory:
        lines.append(f"output: {spec.style.directory}")
    return "\n".join([*lines, *(f"note: {warning}" for warning in spec.warnings)])


def _describe_binding(spec: JobSpec) -> list[str]:
    """Lists the CPUs of the bound ranks that this process would start. Raises UsageError."""
    if isinstance(spec.cluster, MultiHostSpec):
        return []  # each agent reads the topology of its own host
    ranks = spec.own_slots
    bound = zip(ranks, rank_cpus({**os.environ, **spec.settings}, len(ranks)), strict=True)
    return [f"CPUs of rank {rank}: {ranges_text(cpus)}" for rank, cpus in bound if cpus]


def _describe_host(spec: JobSpec, node: int) -> str:
    if isinstance(spec.cluster, MultiHostSpec):
        return _describe_listed(spec, spec.cluster.hosts[node])
    if isinstance(spec.cluster, NodeSpec) and spec.cluster.node != node:
        return f"node {node}, started by its own horarun"
    return "this host"


def _describe_listed(spec: JobSpec, host: Host) -> str:
    rack = None
    with contextlib.suppress(UsageError):  # this host need not be in a rack if it has no ranks
        rack = rack_of(host, {**os.environ, **spec.settings})
    details = filter(None, [rack, host.advertise and f"advertises {host.advertise}"])
    return ", ".join([host.name, *details])
