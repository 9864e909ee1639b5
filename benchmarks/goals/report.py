"""Writes the saved figures into the benchmarks pages, the README and their pictures.

    python -m benchmarks.goals.report

Each generated block of a page is between two marker comments. A table that lacks rows is left out.
"""

from __future__ import annotations

from collections.abc import Container
from pathlib import Path

from benchmarks.goals import overview, plot
from benchmarks.goals.markdown import cells_of, difference_cell, table
from benchmarks.goals.results import (
    ALLREDUCE_BYTES,
    DDP_ON_GLOO,
    DDP_ON_HORA,
    GLOO_FP16,
    HORA_VARIANTS,
    HOROVOD_ADJUSTED,
    HOROVOD_ALONE,
    NO_COMMUNICATION,
    ONE_PROCESS,
    OPTIMIZER,
    ROOT,
    TRIPS,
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
README = ROOT / "README.md"
PLOT = COLLECTIVES_PAGE.with_suffix(".svg")
PEERS = ("Gloo", "Horovod", "MPI", "Open MPI", "UCC", "DeepSpeed", "torchrun")

# The heading of the first column of each table that has a column for each library.
TRAINING_TABLES = {
    "tied-fine-tuning": "Tied embeddings",
    "steps": "Training step",
    "memory": "Memory of the host",
    "inference": "Generation",
    "restarts": "From a kill to the next step",
}
LONG_TIMES = (TRAINING_TABLES["tied-fine-tuning"], TRAINING_TABLES["restarts"])  # in seconds
COLLECTIVE_TABLES = {
    "switch": "Switch, 16 MiB",
    "racks": "Racks, 16 MiB",
    "distant": "Distant, 4 MiB, in round trips",
    "first-calls": "13 distant hosts, 4 MiB, in round trips",
    "after-pause": "Distant, after a pause, in round trips",
    "small-distant": "Distant, 8 hosts, in round trips",
    "two-hosts": "Allreduce",
    "one-host": "Collective",
    "small-calls": "Call",
}
# The tables that a page shows. Publishing saves no others.
TABLES = {
    *TRAINING_TABLES, *COLLECTIVE_TABLES, "efficiency", "step-time", "compiled", "fine-tuning",
    "horovod-script", "compression", "stragglers", "commits", "idle", "allreduce-cpu",
}  # fmt: skip
STEP_COLUMNS = (*HORA_VARIANTS, "Horovod", DDP_ON_GLOO, DDP_ON_HORA)
# The label of each variant in the table of codecs.
CODECS = {
    "DDP": "DDP on Gloo",
    "DDP fp16": "DDP on Gloo with `fp16_compress_hook`",
    "uncompressed": "`DistributedOptimizer`, uncompressed (default)",
    **{name: f"`compression=hvd.{name}()`" for name in ("BF16", "Int8", "Int4", "OneBit")},
    "TopK": "`compression=hvd.TopK(share=0.01)`",
    "PowerSGD": "`algorithm=hvd.PowerSGD(rank=2)`",
}


def heading_of(library: str) -> str:
    return library.replace(OPTIMIZER, f"`{OPTIMIZER}`")


def speedup(row: Row) -> tuple[float, str]:
    """Returns the best figure of another library divided by hora's, and that library's name."""
    best = min((name for name in PEERS if name in row.values), key=row.values.__getitem__)
    return round(row.values[best] / row.values["hora"], 2), best


def ratio(row: Row) -> str:
    """Returns the speedup and the library to which it refers, in bold if hora loses."""
    value, library = speedup(row)
    if (difference := row.difference("hora", library)) and difference.is_tie:
        return f"tie with {library}"
    text = f"{value:.{0 if value >= 10 else 1 if value >= 1.1 else 2}f}× {library}"
    return f"**{text}**" if value < 1 else text


def comparison(heading: str, rows: dict[str, Row]) -> str:
    """Returns a table with a column for each library. It omits the rows of BBR that hora wins."""
    rows = {case: row for case, row in rows.items() if "BBR" not in case or speedup(row)[0] < 1}
    columns = ("Bound", "hora", *PEERS, ONE_PROCESS)
    names = [x for x in columns if any(x in row.values for row in rows.values())]
    lines = []
    for case, row in rows.items():
        cells = cells_of(row, names)
        if heading.endswith(TRIPS):
            cells = [cell.removesuffix(f" {TRIPS}") for cell in cells]
        elif heading in LONG_TIMES:
            cells = [f"{row.values[name]:.1f} s" for name in names]
        difference = difference_cell(row, "hora", speedup(row)[1])
        lines.append([case.removesuffix(", CUBIC"), *cells, ratio(row), difference])
    last = "Less memory" if any(row.unit == "B" for row in rows.values()) else "Speed"
    return table([heading, *names, last, "Paired difference"], lines, rows.values())


def fine_tuning(tables: Tables) -> str:
    """Returns the time to reach one validation loss, with the speedup over Gloo."""
    columns = {GLOO_FP16: GLOO_FP16, "hora": "hora", "int8": "hora with `--compress int8`"}
    lines = []
    rows = tables.get("fine-tuning", {})
    for case, row in rows.items():
        gloo = row.values["Gloo"]
        others = map(row.values.get, columns)
        cells = (f"{x:.1f} s ({gloo / x:.1f}×)" if x else "–" for x in others)
        lines.append([case, f"{gloo:.1f} s", *cells])
    return table(["Network", "Gloo", *columns.values()], lines, rows.values())


def efficiency(tables: Tables) -> str:
    """Returns the scaling efficiency of each way to average the gradients."""
    rows = tables.get("efficiency", {})
    lines = [[case, *cells_of(row, STEP_COLUMNS)] for case, row in rows.items()]
    return table(["Efficiency", *map(heading_of, STEP_COLUMNS)], lines, rows.values())


def step_differences(tables: Tables, peer: str) -> str:
    """Returns how much longer the steps of hora's variants are than those of ``peer``."""
    suffixes = {peer: ""} | ({HOROVOD_ADJUSTED: ", adjusted"} if peer == "Horovod" else {})
    lines, rows = [], []
    for case, row in sorted(tables.get("step-time", {}).items()):
        for other, suffix in suffixes.items():
            if row.difference("hora", other):
                cells = (difference_cell(row, name, other) for name in HORA_VARIANTS)
                lines.append([case + suffix, *cells_of(row, [other]), *cells])
                rows.append(row)
    return table([f"Against {peer}", "Its step", *map(heading_of, HORA_VARIANTS)], lines, rows)


def step_times(tables: Tables) -> str:
    """Returns the times from which the efficiencies of the real models follow."""
    headings = {name: heading_of(name) for name in ("hora", OPTIMIZER, DDP_ON_GLOO)}
    headings |= {NO_COMMUNICATION: "No communication", "Horovod": "Horovod"}
    headings[HOROVOD_ALONE] = "No communication, Horovod's PyTorch"
    rows = {x: row for x, row in tables.get("step-time", {}).items() if "Simulated" not in x}
    lines = [[case, *cells_of(row, list(headings))] for case, row in rows.items()]
    return table(["Step", *headings.values()], lines, rows.values())


def compiled(tables: Tables) -> str:
    """Returns the step times of an eager and a compiled model, with their efficiencies."""
    names = ("hora", OPTIMIZER, DDP_ON_GLOO)
    rows = tables.get("compiled", {})
    lines = []
    for case, row in rows.items():
        local = row.values[NO_COMMUNICATION]
        cells = (f"{x:.2f} s ({local / x:.0%})" if x else "–" for x in map(row.values.get, names))
        lines.append([case, *cells, f"{local:.2f} s", difference_cell(row, "hora", DDP_ON_GLOO)])
    header = ["Step", *map(heading_of, names), "No communication", "Paired difference"]
    return table(header, lines, rows.values())


def allreduce_cpu(tables: Tables) -> str:
    """Returns the CPU time of a large allreduce, and the rate that one thread can thus carry."""
    labels = {"hora": "hora with TLS", WITHOUT_TLS: WITHOUT_TLS, DDP_ON_GLOO: "Gloo"}
    lines, rows = [], []
    for row in tables.get("allreduce-cpu", {}).values():
        for name in (name for name in labels if name in row.values):
            rate = f"{8 * ALLREDUCE_BYTES / row.values[name] / 1e9:.1f} Gbit/s"
            difference = difference_cell(row, name, DDP_ON_GLOO)
            lines.append([labels[name], *cells_of(row, [name]), difference, rate])
            rows.append(row)
    header = ["Library", "CPU time per rank", "Against Gloo", "Rate of one thread"]
    return table(header, lines, rows)


def horovod_script(tables: Tables) -> str:
    """Returns the step times of the unedited Horovod script."""
    rows = tables.get("horovod-script", {})
    if not rows.keys() >= {"step", NO_COMMUNICATION}:
        return ""
    lines = [
        [name, *(f"{rows[case].values[name]:.2f} s" for case in ("step", NO_COMMUNICATION))]
        for name in ("hora", "Horovod")
    ]
    return table(["MiniLM", "Step", "Step without communication"], lines, [rows["step"]] * 2)


def sharded_update(tables: Tables) -> str:
    """Returns the time of a step with ``ShardedUpdate`` as a fraction of two other steps."""
    baselines = {"AllReduce": "`AllReduce()`", "no communication": "No communication"}
    lines, rows = [], []
    for case, row in tables.get("steps", {}).items():
        if baselines.keys() <= row.values.keys():
            ratios = (f"{row.values['hora'] / row.values[name]:.2f}×" for name in baselines)
            lines.append([case.removeprefix("`ShardedUpdate`, "), *ratios])
            rows.append(row)
    return table(["Time of `ShardedUpdate` relative to", *baselines.values()], lines, rows)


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
    return table(header, lines, [rows["sent per host"]] * len(lines))


def stragglers(rows: dict[str, Row]) -> str:
    lines = ([case, *(f"{x:.0f}" for x in row.values.values())] for case, row in rows.items())
    header = ["Steps per second", "Synchronous", "`staleness=3`", "Asynchronous"]
    return table(header, lines, rows.values())


def idle(tables: Tables) -> str:
    return "".join(
        f"An idle rank uses {format_value(row.values['hora'], row.unit)} (hora {row.origin})."
        for row in tables.get("idle", {}).values()
    )


def commits(tables: Tables) -> str:
    rows = tables.get("commits", {})
    lines = [[case, *cells_of(row, ("commit", "step"))] for case, row in rows.items()]
    return table(["At the commit", "Commit", "Training step"], lines, rows.values())


def runs(tables: Tables) -> str:
    """Returns the machine and the software behind each origin that the tables name."""
    rows = (row for each in tables.values() for row in each.values())
    items = {f"- hora {row.origin}: {row.run.partition(', on ')[2]}" for row in rows}
    return "\n".join(sorted(items))


def picture(tables: Tables) -> str:
    return f"![Times of hora and of other libraries]({PLOT.name})" if plot.panels(tables) else ""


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
    training = {name: comparison(x, tables.get(name, {})) for name, x in TRAINING_TABLES.items()}
    training |= {
        "efficiency": efficiency(tables),
        "against-gloo": step_differences(tables, DDP_ON_GLOO),
        "against-horovod": step_differences(tables, "Horovod"),
        "step-time": step_times(tables),
        "compiled": compiled(tables),
        "fine-tuning": fine_tuning(tables),
        "horovod-script": horovod_script(tables),
        "sharded-update": sharded_update(tables),
        "compression": compression(algorithms["compression"]),
        "stragglers": stragglers(algorithms["stragglers"]),
        "commits": commits(tables),
        "runs": runs(tables | {x: algorithms[x] for x in ("compression", "stragglers")}),
    }
    collectives = {
        name: comparison(x, tables.get(name, {})) for name, x in COLLECTIVE_TABLES.items()
    }
    collectives |= {"plot": picture(tables), "idle": idle(tables)}
    collectives["allreduce-cpu"] = allreduce_cpu(tables)
    blocks = {PAGE: training, COLLECTIVES_PAGE: collectives}
    blocks[README] = {"summary": overview.summary(tables)}
    pages = {}
    for path, contents in blocks.items():
        pages[path] = path.read_text(encoding="utf-8")
        for name, content in contents.items():
            pages[path] = replace_block(pages[path], name, content)
    return pages


def publish(changed: Container[str] = (*plot.PANELS, *overview.TABLES)) -> None:
    """Updates the pages from the saved figures, and the pictures of the ``changed`` tables."""
    tables = load(path_of("comparisons"))
    for path, text in render(tables).items():
        path.write_text(text, encoding="utf-8")
    if any(name in changed for name in plot.panels(tables)):
        plot.draw(tables, PLOT)
    if overview.has_chart(tables) and any(name in changed for name in overview.TABLES):
        overview.draw_chart(tables, overview.CHART)


if __name__ == "__main__":
    publish()
