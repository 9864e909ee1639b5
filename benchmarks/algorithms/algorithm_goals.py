"""What algorithms and codecs are to reach, and whether they do here.

    python benchmarks/algorithms/algorithm_goals.py           # everything
    python benchmarks/algorithms/algorithm_goals.py A4 S2     # these
    python benchmarks/algorithms/algorithm_goals.py --brief   # whether it runs at all

A figure is a ratio, or a speed, that must be at least as large as the goal. It comes from a script
of this folder that appends its records to a file as JSON lines, ``--output``. To add one, write
down in ``GOALS`` what is wanted of it.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

Record = dict[str, Any]
HERE = Path(__file__).resolve().parent


@dataclass(frozen=True)
class Goal:
    """One line of the table: a figure of the records of ``run``, and the least that it may be."""

    row: str
    what: str
    run: tuple[str, ...]  # a script of this folder, and its words
    wanted: float
    figure: Callable[[list[Record]], float]


# How to see soon whether a script runs.
BRIEF = {
    "slow_links.py": ("--turns", "1", "--steps", "1"),
    "exchanges.py": ("--turns", "1"),
    "stragglers.py": ("--seconds", "1"),
    "server_links.py": ("--turns", "1"),
}


def faster(way: str, than: str) -> Callable[[list[Record]], float]:
    """How many times as fast a step is, of the ways of slow_links.py."""

    def figure(records: list[Record]) -> float:
        ms = {record["way"]: record["ms"] for record in records}
        return float(ms[than] / ms[way])

    return figure


def fewer_bytes(way: str, than: str) -> Callable[[list[Record]], float]:
    """How many times fewer a host sends for a step, of the ways of slow_links.py."""

    def figure(records: list[Record]) -> float:
        sent = {record["way"]: record["megabytes"] for record in records}
        return float(sent[than] / sent[way])

    return figure


def beside_the_fastest(way: str, *ways: str) -> Callable[[list[Record]], float]:
    """How fast a step is beside that of the best of several ways."""
    return lambda records: min(faster(way, other)(records) for other in ways)


def ratio(one: str, other: str) -> Callable[[list[Record]], float]:
    """Of two fields of a single record."""
    return lambda records: float(records[-1][one] / max(records[-1][other], 1e-9))


def field(name: str) -> Callable[[list[Record]], float]:
    """Of a single record."""
    return lambda records: float(records[-1][name])


def ahead(slow: str, way: str) -> Callable[[list[Record]], float]:
    """How many times as many steps ranks take as in step with each other, of stragglers.py."""

    def figure(records: list[Record]) -> float:
        rates = {
            record["way"]: record["steps_per_s"] for record in records if record["slow"] == slow
        }
        return float(rates[way] / rates["synchronous"])

    return figure


DDP, HALVES = "DDP on gloo", "DDP on gloo, fp16 hook"
SLOW, FAST = (("slow_links.py", "--mbit", mbit) for mbit in ("100", "1000"))
OVERLAP = ("exchanges.py", "overlap", "--mbit", "100")
AUTO = beside_the_fastest("hora auto", "hora", "hora Int8", "hora Int4")
LANES, GOSSIP, ALLREDUCE = (("exchanges.py", what) for what in ("lanes", "gossip", "allreduce"))
KERNELS = ("codec_kernels.py",)

SERVERS, OFTEN, ALWAYS = ("stragglers.py",), "a tenth of the steps", "one rank"

GOALS = (
    Goal("A2", "late steps cost less, 3 steps ahead", SERVERS, 1.3, ahead(OFTEN, "staleness 3")),
    Goal("A2", "the same, each rank at its own pace", SERVERS, 1.5, ahead(OFTEN, "asynchronous")),
    Goal("A2", "one slow rank, asynchronous", SERVERS, 2.8, ahead(ALWAYS, "asynchronous")),
    Goal("A3", "a second server, each at 100 Mbit/s", ("server_links.py",), 1.7,
         ratio("1_servers_s", "2_servers_s")),
    Goal("A4", "LocalSGD waits less with overlap", OVERLAP, 10,
         ratio("waited_s", "waited_with_overlap_s")),
    Goal("A5", "4 KiB done before the 64 MiB beside it", LANES, 10, ratio("both_s", "small_s")),
    Goal("A5", "64 MiB as fast with 4 KiB beside it", LANES, 0.95, ratio("alone_s", "both_s")),
    Goal("A6", "gossip sends less than an allreduce", GOSSIP, 1.49,
         ratio("allreduce_megabytes", "gossip_megabytes")),
    Goal("A6", "a pause lasts longer than others wait", GOSSIP, 2, ratio("pause_s", "other_s")),
    Goal("B2", "a host sends less than with DDP", SLOW, 1.49, fewer_bytes("hora", DDP)),
    Goal("S1", "step at 100 Mbit/s, beside DDP", SLOW, 0.97, faster("hora", DDP)),
    Goal("S1", "the same with Int8", SLOW, 3.4, faster("hora Int8", DDP)),
    Goal("S1", "the same with Int4", SLOW, 5.5, faster("hora Int4", DDP)),
    Goal("S1", "the same with TopK 1 %", SLOW, 11, faster("hora TopK 1 %", DDP)),
    Goal("S1", "the same with PowerSGD", SLOW, 12, faster("hora PowerSGD", DDP)),
    Goal("S2", "32 MiB at 1 Gbit/s with Int8", ALLREDUCE, 2.8, ratio("none_s", "int8_s")),
    Goal("S2", "32 MiB at 1 Gbit/s with Int4", ALLREDUCE, 4, ratio("none_s", "int4_s")),
    Goal("S2", "step at 1 Gbit/s with Int8, beside DDP", FAST, 1.5, faster("hora Int8", DDP)),
    Goal("S2", "the same, beside DDP in 16 bits", FAST, 1, faster("hora Int8", HALVES)),
    Goal("S3", '"auto" at 100 Mbit/s, beside the best', SLOW, 0.97, AUTO),
    Goal("S3", "the same at 1 Gbit/s", FAST, 0.97, AUTO),
    Goal("S4", "GB/s into Int8, with feedback", KERNELS, 6, field("Encoding/int8_with_feedback")),
    Goal("S4", "GB/s out of Int8, added up", KERNELS, 20, field("DecodingAndAdding/int8")),
    Goal("S4", "GB/s into TopK 1 %", KERNELS, 5, field("Encoding/topk")),
)  # fmt: skip


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    rows = sorted({goal.row for goal in GOALS})
    parser.add_argument("rows", nargs="*", metavar="ROW", help=f"of {', '.join(rows)}")
    parser.add_argument("--brief", action="store_true", help="one turn of each, for no figures")
    args = parser.parse_args()
    if unknown := set(args.rows) - set(rows):
        parser.error(f"no row {', '.join(sorted(unknown))}; there are {', '.join(rows)}")
    return args


def records_of(run: Sequence[str], brief: bool) -> list[Record]:
    """Runs the script; nothing where it fails, which it has explained then."""
    script, *words = run
    with tempfile.NamedTemporaryFile("r", suffix=".jsonl") as output:
        command = [sys.executable, str(HERE / script), *words, "--output", output.name]
        command += BRIEF.get(script, ()) if brief else ()
        subprocess.run(command, stdout=subprocess.DEVNULL, check=False)
        return [json.loads(line) for line in output]


def main() -> int:
    args = parse_arguments()
    goals = [goal for goal in GOALS if not args.rows or goal.row in args.rows]
    known: dict[tuple[str, ...], list[Record]] = {}
    missed = 0
    print(f"{'':4}{'':44}{'goal':>7}{'here':>8}")
    for goal in goals:
        if goal.run not in known:
            known[goal.run] = records_of(goal.run, args.brief)
        figure = goal.figure(known[goal.run]) if known[goal.run] else None
        says = "not measured" if figure is None else "holds" if figure >= goal.wanted else "missed"
        missed += says != "holds"
        here = "" if figure is None else f"{figure:.2f}"
        print(f"{goal.row:4}{goal.what:44}{goal.wanted:7g}{here:>8}  {says}", flush=True)
    return 1 if missed and not args.brief else 0


if __name__ == "__main__":
    sys.exit(main())
