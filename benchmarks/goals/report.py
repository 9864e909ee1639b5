"""Writes the saved figures into the benchmarks pages, the README and its chart.

    python -m benchmarks.goals.report

Each generated block of a page is between two marker comments. A table that lacks rows is left out.
"""

from __future__ import annotations

from collections.abc import Container
from pathlib import Path

from benchmarks.goals import data_parallel_tables, origins, overview, parallel_loader_tables
from benchmarks.goals.markdown import TIE, cells_of, difference_cell, speed_cell, table
from benchmarks.goals.results import (
    ALLREDUCE_BYTES,
    DDP_ON_GLOO,
    DDP_ON_HORA,
    DIVIDED,
    GLOO_BF16,
    GLOO_FP16,
    GLOO_VIEWS,
    HOROVOD_ALONE,
    KEPT,
    NO_COMMUNICATION,
    ONE_PROCESS,
    OPTIMIZER,
    RETURNED,
    ROOT,
    TRIPS,
    TUNED_GLOO,
    TUNED_HOROVOD,
    WITHOUT_TLS,
    Row,
    Tables,
    format_value,
    load,
    path_of,
)

BEGIN, END = "<!-- {}: written by benchmarks/goals/report.py -->", "<!-- end -->"
PAGE = ROOT / "docs" / "guides" / "benchmarks.md"
COLLECTIVES_PAGE = PAGE.with_name("benchmarks-collectives.md")
DEVELOPMENT_PAGE = ROOT / "docs" / "development" / "benchmarking.md"
README = ROOT / "README.md"
PEERS = (
    "Gloo", TUNED_GLOO, "Horovod", TUNED_HOROVOD, "MPI", "Open MPI", "UCC", "DeepSpeed", "torchrun",
)  # fmt: skip

# The heading of the first column of each table that has a column for each library.
TRAINING_TABLES = {
    "steps": "Training step",
    "inference": "Generation",
    "restarts": "From a kill to the next step",
}
COLLECTIVE_TABLES = {
    "switch": "Switch, 16 MiB",
    "racks": "Racks, 16 MiB",
    "distant": "Distant, 4 MiB, in round trips",
    "first-calls": "13 distant hosts, 4 MiB, in round trips",
    "after-pause": "Distant, 4 MiB, after a pause, in round trips",
    "small-distant": "Distant, 8 hosts, in round trips",
    "two-hosts": "Allreduce",
    "one-host": "Collective",
    "small-calls": "Call",
}
# The blocks that are on the development page.
DETAILS = (
    "eight-ranks", "lengths-memory", "lengths-distance", "whole-batch-added", "call-share",
    "loading-time", "lengths-passes", "autocast", "autocast-bytes", "loader-memory", "loader-bytes",
    "loader-small", "loader-simulated", "loader-derived", "sharded-update", "inference",
    "compression", "stragglers", "many-cores", "freed-memory",
)  # fmt: skip
# The label of each further line of a training step between hosts.
STEP_VARIANTS = {
    DIVIDED: f"… with {DIVIDED}",
    WITHOUT_TLS: "… without TLS",
    OPTIMIZER: f"… with `{OPTIMIZER}`",
    DDP_ON_HORA: "… with DDP and `--replace-gloo`",
}
# The heading of each library's column.
STEP_PEERS = {
    DDP_ON_GLOO: f"Against {DDP_ON_GLOO}",
    GLOO_VIEWS: "… with bucket views",
    "Horovod": "Against Horovod",
}
ALLREDUCE_COLUMNS = {
    "hora": "hora",
    WITHOUT_TLS: "Without TLS",
    DDP_ON_GLOO: "Gloo",
    "Horovod": "Horovod",
}
PACKED_STEP_COLUMNS = {
    "hora": "hora",
    WITHOUT_TLS: "Without TLS",
    DIVIDED: DIVIDED,
    DDP_ON_HORA: "DDP with `--replace-gloo`",
    DDP_ON_GLOO: DDP_ON_GLOO,
    GLOO_BF16: "… with `bf16_compress_hook`",
    "Horovod": "Horovod",
}
# The label of each variant in the table of codecs.
CODECS = {
    "DDP": "DDP on Gloo",
    "DDP fp16": "DDP on Gloo with `fp16_compress_hook`",
    "DDP PowerSGD": "DDP on Gloo with `powerSGD_hook` of rank 2",
    "uncompressed": "`DistributedOptimizer`, uncompressed (default)",
    **{name: f"`compression=hvd.{name}()`" for name in ("BF16", "Int8", "Int4", "OneBit")},
    "TopK": "`compression=hvd.TopK(share=0.01)`",
    "PowerSGD": "`algorithm=hvd.PowerSGD(rank=2)`",
}


def speed_against_best(row: Row) -> str:
    """Returns hora's speed against the fastest other library, and that library's name."""
    best = min((name for name in PEERS if name in row.values), key=row.values.__getitem__)
    cell = speed_cell(row, "hora", best)
    return f"{TIE} with {best}" if cell == TIE else f"{cell} {best}"


def comparison(heading: str, rows: dict[str, Row]) -> str:
    """Returns a table with a column for each library."""
    columns = ("Bound", "hora", *PEERS, ONE_PROCESS)
    names = [x for x in columns if any(x in row.values for row in rows.values())]
    lines = []
    for case, row in rows.items():
        cells = cells_of(row, names)
        if heading.endswith(TRIPS):
            cells = [cell.removesuffix(f" {TRIPS}") for cell in cells]
        elif heading == TRAINING_TABLES["restarts"]:
            cells = [f"{row.values[name]:.1f} s" for name in names]
        lines.append([case.removesuffix(", CUBIC"), *cells, speed_against_best(row)])
    return table([heading, *names, "Speed"], lines)


def fine_tuning(tables: Tables) -> str:
    """Returns the time to reach one validation loss, with the speedup over Gloo."""
    columns = {GLOO_FP16: GLOO_FP16, "hora": "hora", "int8": "hora with `--compress int8`"}
    lines = []
    for case, row in tables.get("fine-tuning", {}).items():
        gloo = row.values["Gloo"]
        others = map(row.values.get, columns)
        cells = (f"{x:.1f} s ({gloo / x:.1f}×)" if x else "–" for x in others)
        lines.append([case, f"{gloo:.1f} s", *cells])
    return table(["Network", "Gloo", *columns.values()], lines)


def many_cores(tables: Tables) -> str:
    """Returns the times on hosts with many cores, with hora's speed against Gloo."""
    columns = ALLREDUCE_COLUMNS
    lines = [
        [case, *cells_of(row, list(columns)), speed_cell(row, "hora", DDP_ON_GLOO)]
        for case, row in tables.get("many-cores-time", {}).items()
    ]
    return table(["Case", *columns.values(), "Speed against Gloo"], lines)


def packed(tables: Tables, name: str, columns: dict[str, str]) -> str:
    """Returns the times with real gradients, and hora's bytes and speed against its peers."""
    lines = []
    for case, row in tables.get(name, {}).items():
        sent = tables.get("packed-bytes", {}).get(case, Row({})).values
        share = f"{sent['hora'] / sent[DDP_ON_GLOO]:.2f}" if DDP_ON_GLOO in sent else "–"
        speeds = (speed_cell(row, "hora", peer) for peer in (DDP_ON_GLOO, "Horovod"))
        lines.append([case.partition(", ")[2], share, *cells_of(row, list(columns)), *speeds])
    header = ["Case", "Bytes", *columns.values(), "Speed against Gloo", "Against Horovod"]
    return table(header, lines)


def step_times(rows: dict[str, Row]) -> str:
    """Returns the training steps between hosts, with a line for each way to use hora."""
    lines = []
    for case, row in rows.items():
        local, on_older_torch = cells_of(row, (NO_COMMUNICATION, HOROVOD_ALONE))
        if HOROVOD_ALONE in row.values:
            local += f" ({on_older_torch})"
        for name, label in {"hora": case, **STEP_VARIANTS}.items():
            if name in row.values:
                differences = (difference_cell(row, name, peer) for peer in STEP_PEERS)
                first = local if name == "hora" else ""
                lines.append([label, first, *cells_of(row, [name]), *differences])
    return table(["Step", "No communication", "hora", *STEP_PEERS.values()], lines)


def allreduce_cpu(tables: Tables) -> str:
    """Returns the CPU time of a large allreduce, and the rate that one thread can thus carry."""
    labels = {"hora": "hora with TLS", WITHOUT_TLS: WITHOUT_TLS, DDP_ON_GLOO: "Gloo"}
    lines = []
    for row in tables.get("allreduce-cpu", {}).values():
        for name in (name for name in labels if name in row.values):
            rate = f"{8 * ALLREDUCE_BYTES / row.values[name] / 1e9:.1f} Gbit/s"
            difference = difference_cell(row, name, DDP_ON_GLOO)
            lines.append([labels[name], *cells_of(row, [name]), difference, rate])
    header = ["Library", "CPU time per rank", "Against Gloo", "Rate of one thread"]
    return table(header, lines)


def sharded_update(tables: Tables) -> str:
    """Returns the speed of a step with ``ShardedUpdate`` against two other steps."""
    baselines = {"AllReduce": "`AllReduce()`", "no communication": "No communication"}
    lines = []
    for case, row in tables.get("steps", {}).items():
        if baselines.keys() <= row.values.keys():
            speeds = (speed_cell(row, "hora", name) for name in baselines)
            lines.append([case.removeprefix("`ShardedUpdate`, "), *speeds])
    return table(["Speed of `ShardedUpdate` against", *baselines.values()], lines)


def compression(rows: dict[str, Row]) -> str:
    """Returns the traffic and the step times of each codec, with the speedup over DDP."""
    links = ("100 Mbit/s", "1000 Mbit/s")
    if not rows.keys() >= {"sent per host", *links}:  # three goals fill the table
        return ""
    lines = []
    for name, label in CODECS.items():
        lines.append([label, f"{rows['sent per host'].values[name]:.3g} MB"])
        for link in links:
            own_ms, ddp_ms = (1e3 * rows[link].values[x] for x in (name, "DDP"))
            lines[-1].append(f"{own_ms:,.0f} ms ({ddp_ms / own_ms:.1f}×)")
    header = ["Training step", "Sent per host", "100 Mbit/s", "1 Gbit/s"]
    return table(header, lines)


def stragglers(rows: dict[str, Row]) -> str:
    lines = ([case, *(f"{x:.0f}" for x in row.values.values())] for case, row in rows.items())
    header = ["Steps per second", "Synchronous", "`staleness=3`", "Asynchronous"]
    return table(header, lines)


def idle(tables: Tables) -> str:
    return "".join(
        f"An idle rank uses {format_value(row.values['hora'], row.unit)}."
        for row in tables.get("idle", {}).values()
    )


def freed_memory(tables: Tables) -> str:
    """Returns a step's page faults and time with glibc's defaults, and with freed memory kept."""
    lines = [
        [case, *cells_of(row, (RETURNED, KEPT)), difference_cell(row, KEPT, RETURNED)]
        for case, row in tables.get("freed-memory", {}).items()
    ]
    return table(["Transformer, 10 Gbit/s", "Default", "With the variables", "Effect"], lines)


def replace_block(page: str, name: str, content: str) -> str:
    """Replaces the text between the markers of ``name``. Raises ``ValueError`` without them."""
    before, begin, rest = page.partition(BEGIN.format(name))
    _, end, after = rest.partition(END)
    if not end:
        raise ValueError(f"report: the page has no block from {BEGIN.format(name)!r} to {END!r}")
    return before + "\n\n".join(filter(None, (begin, content, END))) + after


def render(tables: Tables) -> dict[Path, str]:
    """Returns the new text of each page."""
    algorithms = load(path_of("algorithms"))
    divided = load(path_of("data_parallel")) | load(path_of("autocast"))
    loading = load(path_of("loading"))
    training = {name: comparison(x, tables.get(name, {})) for name, x in TRAINING_TABLES.items()}
    training |= data_parallel_tables.blocks(divided) | parallel_loader_tables.blocks(loading)
    training |= {
        "packed-allreduce": packed(tables, "packed-allreduce", ALLREDUCE_COLUMNS),
        "packed-steps": packed(tables, "packed-steps", PACKED_STEP_COLUMNS),
        "step-time": step_times(tables.get("step-time", {})),
        "compiled": step_times(tables.get("compiled", {})),
        "fine-tuning": fine_tuning(tables),
        "sharded-update": sharded_update(tables),
        "compression": compression(algorithms["compression"]),
        "stragglers": stragglers(algorithms["stragglers"]),
        "many-cores": many_cores(tables),
        "freed-memory": freed_memory(tables),
        "origin": origins.describe(tables | algorithms | divided | loading),
    }
    collectives = {
        name: comparison(x, tables.get(name, {})) for name, x in COLLECTIVE_TABLES.items()
    }
    collectives |= {"idle": idle(tables), "allreduce-cpu": allreduce_cpu(tables)}
    details = {name: training.pop(name) for name in DETAILS}
    blocks = {PAGE: training, COLLECTIVES_PAGE: collectives, DEVELOPMENT_PAGE: details}
    blocks[README] = {"summary": overview.summary(tables | divided)}
    pages = {}
    for path, contents in blocks.items():
        pages[path] = path.read_text(encoding="utf-8")
        for name, content in contents.items():
            pages[path] = replace_block(pages[path], name, content)
    return pages


def publish(changed: Container[str] = origins.PUBLISHED_TABLES) -> None:
    """Updates the pages from the saved figures, and the chart if it shows a ``changed`` table."""
    tables = load(path_of("comparisons"))
    for path, text in render(tables).items():
        path.write_text(text, encoding="utf-8")
    if any(name in changed for name in overview.SHOWN_TABLES):
        overview.draw_chart(overview.saved_tables(), overview.CHART)


if __name__ == "__main__":
    publish()
