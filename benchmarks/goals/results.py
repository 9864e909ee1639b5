"""The measured figures, their formatting, and the file that stores them."""

from __future__ import annotations

import datetime
import json
import os
import platform
import subprocess
from dataclasses import asdict, dataclass, replace
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
RESULTS = ROOT / "benchmarks" / "results"
KIB = 1 << 10
MIB = 1 << 20
TRIPS = "round trips"
ONE_PROCESS = "One process"  # the column of a program that is not distributed
# The columns of the training steps between hosts, beside "hora" and "Horovod".
WITHOUT_TLS = "hora without TLS"
DDP_ON_HORA = "DDP on hora"
DDP_ON_GLOO = "DDP on Gloo"
GLOO_FP16 = "Gloo with `fp16_compress_hook`"
NO_COMMUNICATION = "no communication"


@dataclass(frozen=True)
class Row:
    """The figures of one case, by library or variant."""

    values: dict[str, float]
    unit: str = "s"
    run: str = ""  # the date, commit and machine


Tables = dict[str, dict[str, Row]]  # by table and case


def format_size(nbytes: int) -> str:
    """Formats a size in the largest binary or decimal unit that represents it exactly."""
    for unit, factor in (("MiB", MIB), ("MB", 10**6), ("KB", 1000), ("KiB", KIB)):
        if nbytes >= factor and 10 * nbytes % factor == 0:
            return f"{nbytes / factor:g} {unit}"
    return f"{nbytes} B"


def format_value(value: float, unit: str) -> str:
    """Formats three significant digits, with a prefix for seconds ("s") and bytes ("B")."""
    if unit == TRIPS:
        return f"{value:.1f} {unit}"
    if unit == "s":
        value, unit = (1e6 * value, "µs") if value < 1e-3 else (1e3 * value, "ms")
    elif unit == "B":
        value = value / MIB
        unit = "MiB"
    number = f"{value:,.0f}" if value >= 100 else f"{round(value, 3):.3g}"
    return f"{number}{unit}" if unit[:1] in ("", "×", "%") else f"{number} {unit}"


def path_of(suite: str) -> Path:
    """Returns the file with the published figures of a suite."""
    return RESULTS / f"{suite}.json"


def load(path: Path) -> Tables:
    """Returns the saved tables, or none if the file does not exist."""
    saved = json.loads(path.read_text(encoding="utf-8")) if path.exists() else {}
    return {name: {case: Row(**row) for case, row in rows.items()} for name, rows in saved.items()}


def save(path: Path, tables: Tables, run: str) -> None:
    """Adds or replaces the given rows atomically, and keeps all other saved rows."""
    merged = load(path)
    for name, rows in tables.items():
        merged.setdefault(name, {}).update({x: replace(row, run=run) for x, row in rows.items()})
    path.parent.mkdir(parents=True, exist_ok=True)
    temporary = path.with_suffix(".tmp")
    text = json.dumps(merged, indent=1, ensure_ascii=False, default=asdict)
    temporary.write_text(text + "\n", encoding="utf-8")
    temporary.replace(path)


def processor_model() -> str:
    """Returns the name of this machine's processor."""
    lines = Path("/proc/cpuinfo").read_text().splitlines()
    models = (line.partition(":")[2].strip() for line in lines if line.startswith("model name"))
    return next(models, platform.machine())


def processor_vendor() -> str:
    """Returns the first word of the processor's name, such as "AMD" or "Intel"."""
    return processor_model().split()[0].removesuffix("(R)")


def describe_run() -> str:
    """Returns the date, commit, machine and versions of this run."""
    import torch
    from hora.probes.gpus import driver_version

    gpu = ""
    if torch.cuda.is_available():
        nccl = ".".join(map(str, torch.cuda.nccl.version()))
        gpu = f" and {torch.cuda.get_device_name(0)} (driver {driver_version()}, NCCL {nccl})"
    return (
        f"{datetime.date.today()} at commit `{commit()}`, on {len(os.sched_getaffinity(0))} cores "
        f"({processor_model()}){gpu} with PyTorch {torch.__version__} "
        f"and Python {platform.python_version()}"
    )


def commit() -> str:
    """Returns the checked-out commit, with "+" if a source is modified, or else $COMMIT."""
    status = ["status", "--porcelain", "-uno", "--", ":!*.md", ":!*.svg", ":!benchmarks/results"]
    try:
        head, modified = (
            subprocess.check_output(["git", "-C", ROOT, *arguments], text=True).strip()
            for arguments in (["rev-parse", "--short", "HEAD"], status)
        )
    except (OSError, subprocess.CalledProcessError):
        return os.environ.get("COMMIT", "unknown")
    return head + ("+" if modified else "")
