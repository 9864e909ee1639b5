"""Writes the saved figures into the benchmarks pages, the README and their pictures.

    python -m benchmarks.goals.report

Each generated block of a page is between two marker comments. A table without rows is left out.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from pathlib import Path

from benchmarks.goals import plot
from benchmarks.goals.results import (
    DDP_ON_GLOO,
    DDP_ON_HORA,
    GLOO_FP16,
    NO_COMMUNICATION,
    ONE_PROCESS,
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
CHART = ROOT / "docs" / "overview-results.svg"
PEERS = ("Gloo", "Horovod", "MPI", "Open MPI", "UCC", "DeepSpeed", "torchrun")

# The heading of the first column of each table that has a column for each library.
TRAINING_TABLES = {
    "tied-fine-tuning": "Tied embeddings",
    "steps": "Training step",
    "memory": "Memory of the host",
    "inference": "Generation",
    "restarts": "From a kill to the next step",
}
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
STEP_COLUMNS = ("hora", WITHOUT_TLS, "Horovod", DDP_ON_GLOO, DDP_ON_HORA)
# The label of each variant in the table of codecs.
CODECS = {
    "DDP": "DDP on Gloo",
    "DDP fp16": "DDP on Gloo with `fp16_compress_hook`",
    "uncompressed": "`DistributedOptimizer`, uncompressed (default)",
    **{name: f"`compression=hvd.{name}()`" for name in ("BF16", "Int8", "Int4", "OneBit")},
    "TopK": "`compression=hvd.TopK(share=0.01)`",
    "PowerSGD": "`algorithm=hvd.PowerSGD(rank=2)`",
}


def table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Returns a Markdown table."""
    first, *rest = (f"| {' | '.join(line)} |" for line in [header, *rows])
    return "\n".join([first, "|---" * len(header) + "|", *rest])


def cells_of(row: Row, names: Sequence[str]) -> list[str]:
    """Returns the figure of each library, or a dash if it was not measured."""
    return [format_value(row.values[x], row.unit) if x in row.values else "–" for x in names]


def speedup(row: Row) -> tuple[float, str]:
    """Returns the best figure of another library divided by hora's, and that library's name."""
    best = min((name for name in PEERS if name in row.values), key=row.values.__getitem__)
    return round(row.values[best] / row.values["hora"], 2), best


def ratio(row: Row) -> str:
    """Returns the speedup and the library to which it refers, in bold if hora loses."""
    value, library = speedup(row)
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
        lines.append([case.removesuffix(", CUBIC"), *cells, ratio(row)])
    last = "Less memory" if any(row.unit == "B" for row in rows.values()) else "Speed"
    return table([heading, *names, last], lines) if lines else ""


def fine_tuning(tables: Tables) -> str:
    """Returns the time to reach one validation loss, with the speedup over Gloo."""
    columns = {GLOO_FP16: GLOO_FP16, "hora": "hora", "int8": "hora with `--compress int8`"}
    lines = []
    for case, row in tables.get("fine-tuning", {}).items():
        gloo = row.values["Gloo"]
        others = map(row.values.get, columns)
        cells = (f"{x:.1f} s ({gloo / x:.1f}×)" if x else "–" for x in others)
        lines.append([case, f"{gloo:.1f} s", *cells])
    return table(["Network", "Gloo", *columns.values()], lines) if lines else ""


def efficiency(tables: Tables) -> str:
    """Returns the scaling efficiency of each way to average the gradients."""
    rows = tables.get("efficiency", {})
    lines = [[case, *cells_of(row, STEP_COLUMNS)] for case, row in rows.items()]
    return table(["Efficiency", *STEP_COLUMNS], lines) if lines else ""


def step_times(tables: Tables) -> str:
    """Returns the times from which the efficiencies of the real model follow."""
    headings = {
        "hora": "hora",
        DDP_ON_GLOO: DDP_ON_GLOO,
        NO_COMMUNICATION: "No communication",
        "Horovod": "Horovod",
        f"Horovod, {NO_COMMUNICATION}": "No communication, Horovod's PyTorch",
    }
    rows = tables.get("step-time", {})
    lines = [[case, *cells_of(row, list(headings))] for case, row in rows.items()]
    return table(["Step", *headings.values()], lines) if lines else ""


def compiled(tables: Tables) -> str:
    """Returns the step times of an eager and a compiled model, with their efficiencies."""
    lines = []
    for case, row in tables.get("compiled", {}).items():
        local = row.values[NO_COMMUNICATION]
        times = map(row.values.get, ("hora", DDP_ON_GLOO))
        cells = (f"{x:.2f} s ({local / x:.0%})" if x else "–" for x in times)
        lines.append([case, *cells, f"{local:.2f} s"])
    return table(["Step", "hora", DDP_ON_GLOO, "No communication"], lines) if lines else ""


def summary(tables: Tables) -> str:
    """Returns the README's conclusion, and its lines on where hora gains, ties and loses."""
    if plot.RESTART_CASE not in tables.get("restarts", {}):
        return ""

    def speeds(case: str) -> str:
        percent = tables["efficiency"][case].values
        gloo, horovod = (percent["hora"] / percent[peer] for peer in (DDP_ON_GLOO, "Horovod"))
        return (
            f"ResNet-50 trains {gloo:.2f} times as fast as with DDP on Gloo, and {horovod:.2f} "
            "times as fast as with Horovod."
        )

    restarts = [speedup(row)[0] for row in tables["restarts"].values()]
    return (
        "**hora waits no longer for the network than Horovod or DDP on Gloo, and it resumes a "
        f"failed job {min(restarts):.1f} to {max(restarts):.1f} times as fast as torchrun.**\n\n"
        "- hora **gains** across racks, because each gradient crosses their link once. "
        f"{speeds(plot.RACKS_CASE)}\n"
        "- hora nearly **ties** on one switch, whose links the other libraries fill too. "
        f"{speeds(plot.SWITCH_CASE)}\n"
        "- hora **loses** on a fast link, where its encryption costs time, and on a laptop, "
        "where one process is usually faster than several."
    )


def horovod_script(tables: Tables) -> str:
    """Returns the step times of the unedited Horovod script."""
    if not (rows := tables.get("horovod-script")):
        return ""
    lines = [
        [name, *(f"{rows[case].values[name]:.2f} s" for case in ("step", NO_COMMUNICATION))]
        for name in ("hora", "Horovod")
    ]
    return table(["MiniLM", "Step", "Step without communication"], lines)


def sharded_update(tables: Tables) -> str:
    """Returns the time of a step with ``ShardedUpdate`` as a fraction of two other steps."""
    baselines = {"AllReduce": "`AllReduce()`", "no communication": "No communication"}
    lines = []
    for case, row in tables.get("steps", {}).items():
        if baselines.keys() <= row.values.keys():
            ratios = (f"{row.values['hora'] / row.values[name]:.2f}×" for name in baselines)
            lines.append([case.removeprefix("`ShardedUpdate`, "), *ratios])
    return (
        table(["Time of `ShardedUpdate` relative to", *baselines.values()], lines) if lines else ""
    )


def compression(rows: dict[str, Row]) -> str:
    """Returns the traffic and the step times of each codec, with the speedup over DDP."""
    lines = []
    for name, label in CODECS.items():
        lines.append([label, f"{rows['sent per host'].values[name]:.3g} MB"])
        for link in ("100 Mbit/s", "1000 Mbit/s"):
            own_ms, ddp_ms = (1e3 * rows[link].values[x] for x in (name, "DDP"))
            lines[-1].append(f"{own_ms:,.0f} ms ({ddp_ms / own_ms:.1f}×)")
    return table(["Training step", "Sent per host", "100 Mbit/s", "1 Gbit/s"], lines)


def stragglers(rows: dict[str, Row]) -> str:
    lines = ([case, *(f"{x:.0f}" for x in row.values.values())] for case, row in rows.items())
    return table(["Steps per second", "Synchronous", "`staleness=3`", "Asynchronous"], lines)


def idle(tables: Tables) -> str:
    values = (format_value(row.values["hora"], row.unit) for row in tables.get("idle", {}).values())
    return "".join(f"An idle rank uses {value}." for value in values)


def commits(tables: Tables) -> str:
    lines = [
        [case, *(format_value(row.values[name], row.unit) for name in ("commit", "step"))]
        for case, row in tables.get("commits", {}).items()
    ]
    return table(["At the commit", "Commit", "Training step"], lines) if lines else ""


def runs(tables: Tables) -> str:
    """Returns the machines of the runs, and the tables or rows of a rare machine."""
    names: dict[str, list[str]] = {}  # for each row, its table, or its case if the table is mixed
    for name, rows in tables.items():
        machines = {case: row.run.partition(", on ")[2] for case, row in rows.items()}
        is_mixed = len(set(machines.values())) > 1
        for case, machine in machines.items():
            names.setdefault(machine, []).append(case if is_mixed else f"the table *{name}*")
    items: list[str] = []
    for machine in sorted(names, key=lambda each: -len(names[each])):
        which = f": {'; '.join(dict.fromkeys(names[machine]))}" if items else ""
        items.append(f"- {machine}{which}")
    return "\n".join(["`make bench` measured the figures on:", "", *items])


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
    blocks = {PAGE: training, COLLECTIVES_PAGE: collectives, README: {"summary": summary(tables)}}
    pages = {}
    for path, contents in blocks.items():
        pages[path] = path.read_text(encoding="utf-8")
        for name, content in contents.items():
            pages[path] = replace_block(pages[path], name, content)
    return pages


def publish() -> None:
    """Updates the pages and their pictures from the saved figures."""
    tables = load(path_of("comparisons"))
    for path, text in render(tables).items():
        path.write_text(text, encoding="utf-8")
    if plot.panels(tables):
        plot.draw(tables, PLOT)
    plot.draw_chart(tables, CHART)


if __name__ == "__main__":
    publish()
