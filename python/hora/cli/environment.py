"""``hora env``: prints the details of the installation and the host for a bug report."""

from __future__ import annotations

import importlib.metadata
import importlib.util
import json
import os
import platform
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path

import hora
from hora._internal.kernel_files import read_kernel_file
from hora.cli.arguments import ArgumentParser
from hora.config.env_vars import COMMON_VARIABLES, advanced_topics

_CPU_FLAGS = (
    "avx", "f16c", "fma", "avx2", "avx512f", "avx512bw", "avx512vl", "avx512dq", "avx512_bf16",
    "avx512_fp16", "amx_bf16", "asimd", "asimdhp", "bf16", "sve",
)  # fmt: skip
_SHOWN_VARIABLES = (
    "OMP_NUM_THREADS", "CUDA_VISIBLE_DEVICES", "RANK", "WORLD_SIZE", "LOCAL_RANK",
    "LOCAL_WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT", "PYTHONPATH", "VIRTUAL_ENV",
)  # fmt: skip


def package_version(name: str) -> str | None:
    """Returns a package's version without importing it, or None if it is not installed."""
    try:
        return importlib.metadata.version(name)
    except importlib.metadata.PackageNotFoundError:
        return None


def cpu_flags() -> list[str]:
    """Returns the CPU features in /proc/cpuinfo that matter to hora's kernels."""
    fields = _cpu_fields()
    present = set((fields.get("flags") or fields.get("Features") or "").split())
    return [flag for flag in _CPU_FLAGS if flag in present]


def collect() -> dict[str, str]:
    """Returns the report's fields in the order in which they are printed."""
    python = f"{platform.python_version()} ({platform.python_implementation()})"
    report = {
        "hora": hora.__version__,
        "hora path": str(Path(__file__).resolve().parents[1]),
        "hora core": _module_path("hora._core"),
        "Python": f"{python} {sys.executable}",
        "torch": _torch(),
        "numpy": package_version("numpy") or "not installed",
        "platform": platform.platform(),
        "libc": " ".join(platform.libc_ver()),
        "CPU": _cpu_fields().get("model name") or platform.processor() or platform.machine(),
        "CPU features": " ".join(cpu_flags()) or "unknown",
        "cores usable": f"{len(os.sched_getaffinity(0))} of {os.cpu_count()}",
        "memory": mebibytes(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")),
        "/dev/shm": _shared_memory(),
    }
    for name, value in sorted(os.environ.items()):
        if name.startswith(("HORA_", "HOROVOD_")) or name in _SHOWN_VARIABLES:
            report[f"${name}"] = value
    return report


def main(argv: Sequence[str]) -> int:
    """Runs ``hora env``."""
    parser = ArgumentParser(
        prog="hora env",
        description="Print versions, platform, paths and variables for a bug report.",
        allow_abbrev=False,
    )
    parser.add_argument("--json", action="store_true", help="print the report as one JSON object")
    parser.add_argument("--variables", action="store_true", help="describe every HORA_* variable")
    args = parser.parse_args(argv)
    if args.variables:
        print(_all_variables())
        return 0
    report = collect()
    if args.json:
        print(json.dumps(report, indent=2))
        return 0
    print("Copy and paste this into your report:\n")
    print(format_fields(report))
    return 0


def format_fields(fields: dict[str, str]) -> str:
    """Returns a Markdown list with aligned values."""
    width = max(map(len, fields))
    return "\n".join(f"- {name + ':':{width + 1}} {value}" for name, value in fields.items())


def _all_variables() -> str:
    lines = []
    for topic, variables in {"Common variables": COMMON_VARIABLES, **advanced_topics()}.items():
        lines.append(f"{topic}:".replace("`", ""))
        for variable in variables:
            default = f" (default: {variable.default})" if variable.default else ""
            lines.append(f"  {variable.name}={variable.values}{default}".replace("`", ""))
            lines.append(f"      {variable.meaning}".replace("`", ""))
    return "\n".join(lines)


def _torch() -> str:
    version = package_version("torch")
    return f"{version} {_module_path('torch')}" if version else "not installed"


def _module_path(name: str) -> str:
    try:
        spec = importlib.util.find_spec(name)
    except (ImportError, ValueError):
        spec = None
    return str(spec.origin) if spec and spec.origin else "not found"


def _cpu_fields() -> dict[str, str]:
    fields: dict[str, str] = {}
    for line in read_kernel_file("/proc/cpuinfo").splitlines():
        name, _, value = line.partition(":")
        fields.setdefault(name.strip(), value.strip())
    return fields


def mebibytes(count: int) -> str:
    """Formats a number of bytes."""
    return f"{count >> 20} MiB"


def _shared_memory() -> str:
    try:
        total, _, free = shutil.disk_usage("/dev/shm")
    except OSError as error:
        return f"unusable: {error.strerror}"
    return f"{mebibytes(free)} free of {mebibytes(total)}"
