"""Generates the result tables of README.md and docs/guides/benchmarks.md from benchmarks/results.

    python benchmarks/peers/readme_table.py [--check]

Each table is written between two marker comments. With --check nothing is written, and the exit
status is 1 if a page is out of date.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Sequence
from pathlib import Path

import report
from goals import KIB, MIB, Record, Results, format_number
from protocol import format_bytes

ROOT = Path(__file__).resolve().parents[2]
BEGIN, END = "<!-- {}: written by benchmarks/peers/readme_table.py -->", "<!-- end -->"
SIZES = (4, 64 * KIB, MIB, 16 * MIB, 64 * MIB)
# Each call, and the peer that measures it.
CALLS = {"hvd.allreduce_": "hora", "dist.all_reduce": "hora-c10d"}
MODELS = {"digits": "small MLP", "gpt": "small GPT", "wide": "wide MLP"}
# Each kind of step, and its modes in train_step.py on hora and on Gloo.
STEPS = {
    "`DistributedOptimizer` step": ("hora", "gloo"),
    "DDP step": ("ddp", "gloo"),
    "FSDP2 step": ("fsdp", "fsdp-gloo"),
}
# Each variant of slow_links.py that is shown, and its label.
CODECS = {
    "DDP on gloo": "DDP on Gloo",
    "DDP on gloo, fp16 hook": "DDP on Gloo with `fp16_compress_hook`",
    "hora": "`DistributedOptimizer`, uncompressed (default)",
    "hora BF16": "`compression=hvd.BF16()`",
    "hora Int8": "`compression=hvd.Int8()`",
    "hora Int4": "`compression=hvd.Int4()`",
    "hora OneBit": "`compression=hvd.OneBit()`",
    "hora TopK 1 %": "`compression=hvd.TopK(share=0.01)`",
    "hora PowerSGD": "`algorithm=hvd.PowerSGD(rank=2)`",
}
# Measured commits whose library sources differ from a release only in comments.
RELEASES = {"59928b0": "df28220"}


def table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Returns a Markdown table with the first column aligned left and the others right."""
    lines = [header, ["---", *["---:"] * (len(header) - 1)], *rows]
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)


def duration(time_us: float | None) -> str:
    """Formats a time in µs or ms; a dash means not measured."""
    if time_us is None:
        return "–"
    return (
        f"{format_number(time_us)} µs" if time_us < 1000 else f"{format_number(time_us / 1e3)} ms"
    )


def speedup(own: float | None, gloo: float | None) -> str:
    """Formats Gloo's time divided by hora's."""
    if own is None or gloo is None:
        return "–"
    ratio = gloo / own
    return f"{ratio:.{0 if ratio >= 10 else 1 if ratio >= 2 else 2}f}×"


def comparison(own: float | None, gloo: float | None) -> list[str]:
    """Returns the cells for hora's time, Gloo's time and the speedup."""
    return [duration(own), duration(gloo), speedup(own, gloo)]


def allreduce_row(results: Results, call: str, nbytes: int, ranks: int = 2) -> list[str]:
    times = (results.us(peer, nbytes, ranks=ranks) for peer in (CALLS[call], "gloo"))
    return [f"`{call}`, {format_bytes(nbytes)}", *comparison(*times)]


def step_row(results: Results, step: str, model: str) -> list[str]:
    times = (results.step(model, mode) for mode in STEPS[step])
    return [f"{step}, {MODELS[model]}", *comparison(*times)]


def headlines(results: Results) -> str:
    """Returns the README's table: default settings, 2 ranks on one host."""
    rows = [allreduce_row(results, "hvd.allreduce_", 4)]
    rows += [allreduce_row(results, "dist.all_reduce", nbytes) for nbytes in (4, MIB, 64 * MIB)]
    rows += [step_row(results, "DDP step", model) for model in ("digits", "gpt")]
    return table(["2 ranks, one host", "hora", "Gloo", "Speedup"], rows)


def one_host(results: Results) -> str:
    rows = [
        [*allreduce_row(results, call, nbytes), allreduce_row(results, call, nbytes, 4)[-1]]
        for call in CALLS
        for nbytes in SIZES
    ]
    return table(["Call", "hora", "Gloo", "Speedup", "Speedup with 4 ranks"], rows)


def training_steps(results: Results) -> str:
    rows = [step_row(results, step, model) for step in STEPS for model in MODELS]
    return table(["Step", "hora", "Gloo", "Speedup"], rows)


def several_hosts(results: Results) -> str:
    def row(what: str, gloo: float | None, own: Iterable[float | None]) -> list[str]:
        return [what, duration(gloo), *(f"{duration(us)} ({speedup(us, gloo)})" for us in own)]

    peers, rows = ("hora-tls", "hora-auth"), []
    for nbytes in SIZES:
        best = results.best(("gloo-bound", "gloo-unbound"), nbytes, 4, section="hosts")
        times = [results.us(peer, nbytes, ranks=4, section="hosts") for peer in peers]
        rows.append(
            row(f"{format_bytes(nbytes)}, unlimited link", best[0] if best else None, times)
        )
    for mbit_per_s, link in ((1000, "1 Gbit/s"), (100, "100 Mbit/s")):
        gloo, *times = (
            (results.find("slow links", peer=peer, mbit_per_s=mbit_per_s) or {}).get("us")
            for peer in ("gloo-unbound", *peers)
        )
        rows.append(row(f"16 MiB, {link}", gloo, times))
    return table(["`hvd.allreduce_`", "Gloo", "Default (TLS)", "`HORA_DATA_PLANE=auth`"], rows)


def compression(records: list[Record]) -> str:
    latest = {(record["way"], record["mbit"]): record for record in records}
    rows = []
    for variant, label in CODECS.items():
        cells = [label, f"{latest[variant, 100]['megabytes']:.3g} MB"]
        for mbit in (100, 1000):
            own, gloo = (1e3 * latest[name, mbit]["ms"] for name in (variant, "DDP on gloo"))
            cells.append(f"{duration(own)} ({speedup(own, gloo)})")
        rows.append(cells)
    return table(["Training step", "Sent per host", "100 Mbit/s", "1 Gbit/s"], rows)


def stragglers(records: list[Record]) -> str:
    rates = {(record["slow"], record["way"]): record["steps_per_s"] for record in records}
    scenarios = {
        "a tenth of the steps": "10% of all steps take 5 times as long",
        "one rank": "Every step of one rank takes 4 times as long",
    }
    variants = ("synchronous", "staleness 3", "asynchronous")
    rows = [
        [label, *(f"{rates[slow, variant]:.0f}" for variant in variants)]
        for slow, label in scenarios.items()
    ]
    return table(["Steps per second", "Synchronous", "`staleness=3`", "Asynchronous"], rows)


def method(results: Results) -> str:
    machine = results.find("machine") or {}
    commit = f"`{machine['commit']}`"
    if release := RELEASES.get(machine["commit"]):
        commit += f" (the code of release `{release}`)"
    return (
        f"`make bench` measured the allreduce and training-step tables on {machine['when'][:10]} "
        f"at commit {commit}, on {machine['cores']} cores of an {machine['cpu']} with PyTorch "
        f"{machine['torch']} and Python {machine['python']}."
    )


def replace_block(page: str, name: str, content: str) -> str:
    """Replaces the text between the markers of ``name``. Raises ``ValueError`` without them."""
    marker = BEGIN.format(name)
    before, begin, rest = page.partition(marker)
    _, end, after = rest.partition(END)
    if not begin or not end:
        raise ValueError(f"the page has no line {marker!r} or {END!r}")
    return f"{before}{marker}\n\n{content}\n\n{END}{after}"


def main(argv: list[str]) -> int:
    results = Results(report.read_jsonl(report.LATEST))
    pages = {
        "README.md": {"results": headlines(results)},
        "docs/guides/benchmarks.md": {
            "one-host": one_host(results),
            "training-steps": training_steps(results),
            "several-hosts": several_hosts(results),
            "compression": compression(report.read_jsonl(report.RESULTS / "slow_links.jsonl")),
            "stragglers": stragglers(report.read_jsonl(report.RESULTS / "stragglers.jsonl")),
            "method": method(results),
        },
    }
    status = 0
    for name, blocks in pages.items():
        path = ROOT / name
        updated = current = path.read_text(encoding="utf-8")
        for block, content in blocks.items():
            updated = replace_block(updated, block, content)
        if updated != current and "--check" in argv:
            print(f"{name} is out of date", file=sys.stderr)
            status = 1
        elif updated != current:
            path.write_text(updated, encoding="utf-8")
    return status


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
