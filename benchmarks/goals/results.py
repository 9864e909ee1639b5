"""The measured figures, their formatting, and the file that stores them."""

from __future__ import annotations

import datetime
import json
import os
import platform
import re
import subprocess
from collections.abc import Container
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from benchmarks.goals.paired import Difference, Differences

ROOT = Path(__file__).resolve().parents[2]
RESULTS = ROOT / "benchmarks" / "results"
KIB = 1 << 10
MIB = 1 << 20
TRIPS = "round trips"
ONE_PROCESS = "One process"  # the column of a program that is not distributed
# The columns of the training steps between hosts, beside "hora" (wrap_optimizer) and "Horovod".
WITHOUT_TLS = "hora without TLS"
OPTIMIZER = "DistributedOptimizer"
OPTIMIZER_WITHOUT_TLS = "DistributedOptimizer without TLS"
HORA_VARIANTS = ("hora", WITHOUT_TLS, OPTIMIZER, OPTIMIZER_WITHOUT_TLS)
EARLIER = {name: f"earlier {name}" for name in HORA_VARIANTS}  # the same on the earlier version
REFERENCE = EARLIER["hora"]
DDP_ON_HORA = "DDP on hora"
EARLIER_DDP_ON_HORA = f"earlier {DDP_ON_HORA}"
DDP_ON_GLOO = "DDP on Gloo"
GLOO_FP16 = "Gloo with `fp16_compress_hook`"
GLOO_BF16 = "DDP on Gloo with bf16_compress_hook"
GLOO_VIEWS = "DDP on Gloo with bucket views"
NO_COMMUNICATION = "no communication"
HOROVOD_ALONE = f"Horovod, {NO_COMMUNICATION}"  # on Horovod's older PyTorch
HOROVOD_ADJUSTED = "Horovod, adjusted"  # its time for communication, plus this PyTorch's step
# The columns of the steps with data_parallel.
DIVIDED = "`data_parallel`"
MASKED = "`mask`"
AUTO_SHARES = '`shares="auto"`'
BOTH_OPTIONS = f"{MASKED} and {AUTO_SHARES}"
FIXED_SHARES = {f"`shares={shares}`": shares for shares in ([24, 8], [25, 7], [26, 6])}
ONE_PROCESS_MASKED = f"{ONE_PROCESS} with {MASKED}"
SORTED_PASSES = 4
ONE_PROCESS_SORTED = f"{ONE_PROCESS} in {SORTED_PASSES} sorted passes"
REBALANCED = "`batch_rebalance`"  # with the fastest of PASSES
PASSES = {"1 pass": 1, "2 passes": 2, "4 passes": 4, "8 passes": 8}  # of gradient accumulation
UNPADDED = "No padding"
UNEQUAL_PARTS = (25, 7)
UNEQUAL_DDP = "DDP with {} and {} rows".format(*UNEQUAL_PARTS)
GROUPED = "Grouped by length"
WRAPPED_LOADER = "`wrap_loader`"
WHOLE_LOADER = "Whole batches"  # data_parallel with the script's own loader
PARALLEL = "`parallel_loader`"
PARALLEL_DIVIDED = "With `divided`"
LOADERS = (DDP_ON_GLOO, WHOLE_LOADER, PARALLEL, PARALLEL_DIVIDED)
NEXT, CALL, TOGETHER = "`next`", "The call", "Together"  # the columns of "loader-simulated"
DDP_NEXT = "`next` with DDP"
# The further columns of the steps on GPUs.
DDP_ON_NCCL = "DDP on NCCL"
NCCL_BF16 = "… with `bf16_compress_hook`"
WRAPPED = "`wrap_optimizer`"
LOSS_INSIDE = f"{DIVIDED} with the loss inside"
# The columns of other libraries on one host, with their usual options for speed.
TUNED_GLOO = "Gloo with options"
TUNED_HOROVOD = "Horovod with a short cycle"
KEPT = "kept"  # the columns of the table "freed-memory"
RETURNED = "returned"
ALLREDUCE_BYTES = 50_000_000  # in the table "allreduce-cpu"


@dataclass(frozen=True)
class Row:
    """The figures of one case, by library or variant."""

    values: dict[str, float]
    unit: str = "s"
    run: str = ""  # the date, commit, release and machine
    differences: Differences = field(default_factory=dict)
    margins: dict[str, float] = field(default_factory=dict)  # of the values' own intervals

    def difference(self, name: str, other: str) -> Difference | None:
        """Returns the figure of ``name`` minus that of ``other``, if it has an interval."""
        return self.differences.get(name, {}).get(other)

    def speed(self, name: str, other: str) -> float:
        """Returns the time of ``other`` divided by that of ``name``."""
        return self.values[other] / self.values[name]

    @property
    def origin(self) -> str:
        """The release, the machine and the software, without the date and the commit."""
        return re.sub(r"^.*? \((hora .+?)\),", r"\1", self.run)


Tables = dict[str, dict[str, Row]]  # by table and case


def passes_suffix(tables: Tables, table: str, case: str) -> str:
    """Returns the passes that ``REBALANCED`` has in a row, as in ", 4 passes".

    The result is empty while a new run has replaced the table of the passes, but not yet the row.
    """
    tried = tables[f"{table}-passes"].get(case)
    if tried is None or tried.run != tables[table][case].run:
        return ""
    return f", {min(tried.values, key=tried.values.__getitem__)}"


def format_size(nbytes: int) -> str:
    """Formats a size in the largest binary or decimal unit that represents it exactly."""
    for unit, factor in (("MiB", MIB), ("MB", 10**6), ("KB", 1000), ("KiB", KIB)):
        if nbytes >= factor and 10 * nbytes % factor == 0:
            return f"{nbytes / factor:g} {unit}"
    return f"{nbytes} B"


def format_value(value: float, unit: str) -> str:
    """Formats three significant digits, with a prefix for seconds ("s")."""
    if unit == TRIPS:
        return f"{value:.1f} {unit}"
    if unit == "s":
        value, unit = (1e6 * value, "µs") if abs(value) < 1e-3 else (1e3 * value, "ms")
    number = f"{value:,.0f}" if abs(value) >= 100 else f"{round(value, 3):.3g}"
    return f"{number}{unit}" if unit[:1] in ("", "×", "%") else f"{number} {unit}"


def path_of(suite: str) -> Path:
    """Returns the file with the published figures of a suite."""
    return RESULTS / f"{suite}.json"


def load(path: Path) -> Tables:
    """Returns the saved tables, or none if the file does not exist."""
    saved = json.loads(path.read_text(encoding="utf-8")) if path.exists() else {}
    return {name: {case: _row(row) for case, row in rows.items()} for name, rows in saved.items()}


def _row(saved: dict[str, Any]) -> Row:
    differences = {
        name: {other: Difference(**each) for other, each in others.items()}
        for name, others in saved.pop("differences", {}).items()
    }
    return Row(**saved, differences=differences)


def _saved_fields(item: Row | Difference) -> dict[str, Any]:
    return {name: value for name, value in vars(item).items() if value != {}}


def _undated(run: str) -> str:
    return run.partition(" ")[2]


def save(path: Path, tables: Tables, run: str, names: Container[str] | None = None) -> None:
    """Saves rows atomically. They replace their whole table if it is of another commit or machine.

    Args:
        path: The file, which need not exist.
        tables: The new rows.
        run: The result of ``describe_run``. Runs that differ only in the date share a table.
        names: If given, the file keeps only these tables.
    """
    saved = load(path)
    for name, rows in tables.items():
        old = saved.get(name, {})
        saved[name] = {x: row for x, row in old.items() if _undated(row.run) == _undated(run)}
        saved[name] |= {x: replace(row, run=run) for x, row in rows.items()}
    saved = {name: rows for name, rows in saved.items() if names is None or name in names}
    path.parent.mkdir(parents=True, exist_ok=True)
    temporary = path.with_suffix(".tmp")
    text = json.dumps(saved, indent=1, ensure_ascii=False, default=_saved_fields)
    temporary.write_text(text + "\n", encoding="utf-8")
    temporary.replace(path)


def processor_model() -> str:
    """Returns the name of this machine's processor."""
    lines = Path("/proc/cpuinfo").read_text().splitlines()
    models = (line.partition(":")[2].strip() for line in lines if line.startswith("model name"))
    return next(models, platform.machine())


def describe_run() -> str:
    """Returns the date, commit, machine and versions of this run."""
    import torch
    from hora.probes.gpus import driver_version

    gpu = ""
    if torch.cuda.is_available():
        nccl = ".".join(map(str, torch.cuda.nccl.version()))
        gpu = f" and {torch.cuda.get_device_name(0)} (driver {driver_version()}, NCCL {nccl})"
    return (
        f"{datetime.date.today()} at commit `{commit()}` (hora {release()}), "
        f"on {len(os.sched_getaffinity(0))} cores "
        f"({processor_model()}){gpu} with PyTorch {torch.__version__} "
        f"and Python {platform.python_version()}"
    )


def release() -> str:
    """Returns hora's version, with "+" if the changelog lists later changes."""
    from hora import __version__

    changelog = (ROOT / "CHANGELOG.md").read_text(encoding="utf-8")
    unreleased = changelog.partition("\n## Unreleased")[2].partition("\n## ")[0]
    return __version__ + ("+" if unreleased.strip() else "")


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
