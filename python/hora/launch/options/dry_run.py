"""The output of ``--dry-run``."""

from __future__ import annotations

import os
import shlex

from hora.config.env_vars import VARIABLES
from hora.launch.options.job_spec import JobSpec, MultiHostSpec, NodeSpec


def format_dry_run(spec: JobSpec) -> str:
    """Describes the job. Omits the values of non-hora variables, because they may be secret."""
    lines = [f"command: {shlex.join(spec.command)}"]
    for node, count in enumerate(spec.layout.sizes):
        ranks = spec.layout.ranks_of(node)
        label = f"ranks {ranks[0]}-{ranks[-1]}" if count > 1 else f"rank {ranks[0]}"
        lines.append(f"{label}: {_describe_host(spec, node)}")
    for name, value in sorted(spec.settings.items()):
        lines.append(f"variable: {name}={value}" if name[:5] == "HORA_" else f"variable: {name}")
    for name in sorted(VARIABLES.keys() - spec.settings.keys()):
        if inherited := os.environ.get(name):
            lines.append(f"variable: {name}={inherited} (inherited)")
    if spec.style.directory:
        lines.append(f"output: {spec.style.directory}")
    return "\n".join([*lines, *(f"note: {warning}" for warning in spec.warnings)])


def _describe_host(spec: JobSpec, node: int) -> str:
    if isinstance(spec.cluster, MultiHostSpec):
        return spec.cluster.hosts[node].name
    if isinstance(spec.cluster, NodeSpec) and spec.cluster.node != node:
        return f"node {node}, started by its own horarun"
    return "this host"
