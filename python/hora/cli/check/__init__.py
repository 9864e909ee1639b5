"""``hora check``: diagnoses the installation and this host, and suggests fixes.

``--json`` prints one object with stable keys:

    format         1
    hora           the version
    usable         whether a job can run on this host; the exit status is 0 if so, else 1
    built, found, versions, gpus, machine, network, settings
                   each maps a component's key to {"part", "state", "detail", "advice"}
    interfaces     [{"name", "address", "prefix_length", "is_up", "is_chosen"}, …]

See ``Finding`` for the states.
"""

from __future__ import annotations

import itertools
import json
import os
import sys
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from importlib.util import find_spec
from typing import Any

import hora
from hora.cli.arguments import ArgumentParser
from hora.cli.check.components import (
    Finding,
    built_findings,
    check_core,
    check_torch,
    found_findings,
    version_findings,
)
from hora.cli.check.env_vars import setting_findings
from hora.cli.check.gpus import check_cuda_plugin, gpu_findings
from hora.cli.check.machine import machine_findings, network_findings
from hora.cli.environment import package_version
from hora.probes.gpus import has_cuda_plugin, probe_gpus
from hora.probes.plugins import PLUGINS

_FORMAT = 1
_TITLES = {
    "versions": "Versions",
    "built": "Built",
    "found": "Found",
    "gpus": "GPUs",
    "machine": "This machine",
    "network": "Network",
    "settings": "Environment variables",
}
_COLORS = {"ok": "green", "absent": "dim", "warning": "yellow", "failed": "bold red"}


@dataclass(frozen=True)
class Report:
    """The findings by section, and the network interfaces."""

    sections: dict[str, list[Finding]]
    interfaces: list[dict[str, Any]]

    @property
    def failed(self) -> list[Finding]:
        """The findings that prevent a job from running on this host."""
        findings = itertools.chain.from_iterable(self.sections.values())
        return [finding for finding in findings if finding.state == "failed"]

    def to_json(self) -> dict[str, Any]:
        """Returns the object that ``--json`` prints."""
        return {
            "format": _FORMAT,
            "hora": hora.__version__,
            "usable": not self.failed,
            **{name: _by_key(findings) for name, findings in self.sections.items()},
            "interfaces": self.interfaces,
        }


def run_checks() -> Report:
    """Runs all checks. Takes a second or two, because it runs programs to get their versions."""
    network, interfaces = network_findings(os.environ)
    sections = {
        "versions": version_findings(hora.__version__),
        "built": [*built_findings(), check_cuda_plugin()],
        "found": found_findings(),
        "gpus": gpu_findings(os.environ),
        "machine": machine_findings(),
        "network": [network],
        "settings": setting_findings(os.environ),
    }
    return Report(sections, interfaces)


def required_findings() -> list[Finding]:
    """Runs only the fast checks that can prevent a job from running. PyTorch is required here."""
    torch = check_torch()
    if package_version("torch") is None:
        torch = replace(torch, state="failed")
    return [check_core(), torch, *machine_findings(), *setting_findings(os.environ)]


def print_build() -> None:
    """Prints the output of ``horarun --check-build``: Horovod's feature list, then this host."""
    has_torch = package_version("torch") is not None
    has_tensorflow = find_spec("tensorflow") is not None  # Several distributions provide it.
    has_core = check_core().state == "ok"
    engines = {plugin.engine for plugin in PLUGINS if plugin.path.exists()}
    has_nccl = has_cuda_plugin() and probe_gpus().nccl_version > 0
    parts = {
        "Available Frameworks": {
            "TensorFlow": has_tensorflow,
            "PyTorch": has_torch,
            "MXNet": False,
        },
        "Available Controllers": {"MPI": False, "Gloo": False, "hora": has_core},
        "Available Tensor Operations": {
            "NCCL": has_nccl,
            "DDL": False,
            "CCL": False,
            "MPI": "mpi" in engines,
            "Gloo": "gloo" in engines,
            "hora, shared memory": has_core,
            "hora, TCP": has_core,
        },
    }
    parts["This machine"] = {
        f"{finding.part}: {finding.detail}": finding.state in ("ok", "warning")
        for finding in machine_findings()
    }
    print(f"hora v{hora.__version__}:")
    for title, lines in parts.items():
        print(f"\n{title}:")
        for name, is_available in lines.items():
            print(f"    [{'X' if is_available else ' '}] {name}")


def main(argv: Sequence[str]) -> int:
    """Runs ``hora check``. Returns 1 if a job cannot run on this host."""
    parser = ArgumentParser(
        prog="hora check",
        description="Check the installation and this host, and suggest a fix for each problem. "
        "Components marked 'absent' are optional.",
        epilog="Exit status: 0 if a job can run on this host, otherwise 1. See also: hora test.",
        allow_abbrev=False,
    )
    parser.add_argument("--json", action="store_true", help="print the report as one JSON object")
    parser.add_argument(
        "--build", action="store_true", help="list only the built features (horarun --check-build)"
    )
    args = parser.parse_args(argv)
    if args.build:
        print_build()
        return 0
    report = run_checks()
    if args.json:
        print(json.dumps(report.to_json(), indent=2))
    elif sys.stdout.isatty():
        _print_table(report)
    else:
        _print_lines(report)
    return 1 if report.failed else 0


def _by_key(findings: Sequence[Finding]) -> dict[str, dict[str, str]]:
    return {
        finding.key: {key: value for key, value in asdict(finding).items() if key != "key"}
        for finding in findings
    }


def _rows(report: Report) -> list[tuple[str, list[Finding]]]:
    """Returns the title and the rows of each non-empty section. Each interface has a row too."""
    network = list(report.sections.get("network", ()))
    for each in report.interfaces:
        state, suffix = ("ok", "") if each["is_up"] else ("absent", ", down")
        detail = f"{each['address']}/{each['prefix_length']}{suffix}"
        network.append(Finding(each["name"], each["name"], state, detail))
    sections = report.sections | {"network": network}
    return [(_TITLES[name], findings) for name, findings in sections.items() if findings]


def _verdict(report: Report) -> str:
    if not report.failed:
        return "This host can run hora jobs. To run a self-test: hora test"
    parts = ", ".join(finding.part for finding in report.failed)
    return f"This host cannot run hora jobs until you fix: {parts}"


def _print_lines(report: Report) -> None:
    for title, findings in _rows(report):
        print(f"{title}:")
        for each in findings:
            print(f"  {each.state:8} {each.part:18} {each.detail}")
            if each.advice:
                print(f"  {'':8} {'':18} fix: {each.advice}")
    print(_verdict(report))


def _print_table(report: Report) -> None:
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

    table = Table(box=None, pad_edge=False, show_header=False)
    for name in ("state", "part"):
        table.add_column(name, no_wrap=True)
    table.add_column("detail", overflow="fold")
    for title, findings in _rows(report):
        table.add_row(Text(title, style="bold"))
        for each in findings:
            shown = Text(each.detail)
            if each.advice:
                shown.append(f"\n→ {each.advice}", style="cyan")
            table.add_row(
                Text(f"  {each.state}", style=_COLORS[each.state]), Text(each.part), shown
            )
    console = Console()
    console.print(table)
    console.print(Text(_verdict(report), style="bold red" if report.failed else "bold green"))
