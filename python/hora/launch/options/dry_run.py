"""What ``--dry-run`` shows: the job as it was understood."""

from __future__ import annotations

import os
import shlex

from hora.config.env_vars import VARIABLES
from hora.launch.options.job_spec import JobSpec, NodeSpec, MultiHostSpec


def format_dry_run(spec: JobSpec) -> str:
    """One line for each fact; of variables that are not hora's the names alone: some are secret."""
    lines = [f"command: {shlex.join(spec.command)}"]
    for node, count in enumerate(spec.placement.sizes):
        ranks = spec.placement.ranks_of(node)
        numbers = f"ranks {ranks[0]}-{ranks[-1]}" if count > 1 else f"rank {ranks[0]}"
        lines.append(f"{numbers}: {_host(spec, node)}")
    for name, value in sorted(spec.settings.items()):
        lines.append(f"variable: {name}={value}" if name[:5] == "HORA_" else f"variable: {name}")
    for name in sorted(VARIABLES.keys() - spec.settings.keys()):
        if told := os.environ.get(name):
            lines.append(f"variable: {name}={told}, of this shell")
    if spec.style.directory:
        lines.append(f"output: {spec.style.directory}")
    return "\n".join([*lines, *(f"note: {note}" for note in spec.notes)])


def _host(spec: JobSpec, node: int) -> str:
    if isinstance(spec.where, MultiHostSpec):
        return spec.where.hosts[node].name
    if isinstance(spec.where, NodeSpec) and spec.where.node != node:
        return f"node {node}, by the horarun there"
    return "this host"
