"""Performance goals of the algorithms and codecs, checked on this machine.

    python benchmarks/algorithms/algorithm_goals.py           # all goals
    python benchmarks/algorithms/algorithm_goals.py A4 S2     # selected rows
    python benchmarks/algorithms/algorithm_goals.py --brief   # smoke test

Each goal is a lower bound on a ratio or a throughput. A script in this directory measures it and
appends JSON lines to the file given by ``--output``. To add a goal, add an entry to ``GOALS``.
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
    """A lower bound, ``minimum``, on a metric computed from the records of ``run``."""

    row: str
    description: str
    run: tuple[str, ...]  # a script in this directory and its arguments
    minimum: float
    metric: Callable[[list[Record]], float]


# Extra arguments for --brief, by script.
BRIEF = {
    "slow_links.py": ("--turns", "1", "--steps", "1"),
    "exchanges.py": ("--turns", "1"),
    "stragglers.py": ("--seconds", "1"),
    "server_links.py": ("--turns", "1"),
}


def speedup(variant: str, baseline: str) -> Callable[[list[Record]], float]:
    """Returns a metric: the step speedup of ``variant`` over ``baseline`` in slow_links.py."""

    def metric(records: list[Record]) -> float:
        ms = {record["way"]: record["ms"] for record in records}
        return float(ms[baseline] / ms[variant])

    return metric


def traffic_reduction(variant: str, baseline: str) -> Callable[[list[Record]], float]:
    """Returns a metric: bytes per step of ``baseline`` over ``variant`` in slow_links.py."""

    def metric(records: list[Record]) -> float:
        sent = {record["way"]: record["megabytes"] for record in records}
        return float(sent[baseline] / sent[variant])

    return metric


def speedup_over_best(variant: str, *baselines: str) -> Callable[[list[Record]], float]:
    """Returns a metric: the speed of ``variant`` relative to the fastest of ``baselines``."""
    return lambda records: min(speedup(variant, other)(records) for other in baselines)


def ratio(numerator: str, denominator: str) -> Callable[[list[Record]], float]:
    """Returns a metric: the ratio of two fields of the last record."""
    return lambda records: float(records[-1][numerator] / max(records[-1][denominator], 1e-9))


def field(name: str) -> Callable[[list[Record]], float]:
    """Returns a metric: one field of the last record."""
    return lambda records: float(records[-1][name])


def gain(slow: str, variant: str) -> Callable[[list[Record]], float]:
    """Returns a metric: the step rate relative to synchronous training in stragglers.py."""

    def metric(records: list[Record]) -> float:
        rates = {
            record["way"]: record["steps_per_s"] for record in records if record["slow"] == slow
        }
        return float(rates[variant] / rates["synchronous"])

    return metric


DDP, DDP_FP16 = "DDP on gloo", "DDP on gloo, fp16 hook"
SLOW, FAST = (("slow_links.py", "--mbit", mbit) for mbit in ("100", "1000"))
OVERLAP = ("exchanges.py", "overlap", "--mbit", "100")
AUTO = speedup_over_best("hora auto", "hora", "hora Int8", "hora Int4")
LANES, GOSSIP, ALLREDUCE = (("exchanges.py", case) for case in ("lanes", "gossip", "allreduce"))
KERNELS = ("codec_kernels.py",)

SERVERS, OFTEN, ALWAYS = ("stragglers.py",), "a tenth of the steps", "one rank"

GOALS = (
    Goal("A2", "10% slow steps: staleness 3 vs. sync", SERVERS, 1.3, gain(OFTEN, "staleness 3")),
    Goal("A2", "10% slow steps: async vs. sync", SERVERS, 1.5, gain(OFTEN, "asynchronous")),
    Goal("A2", "one slow rank: async vs. sync", SERVERS, 2.8, gain(ALWAYS, "asynchronous")),
    Goal("A3", "two servers vs. one, 100 Mbit/s each", ("server_links.py",), 1.7,
         ratio("1_servers_s", "2_servers_s")),
    Goal("A4", "LocalSGD wait time reduction with overlap", OVERLAP, 10,
         ratio("waited_s", "waited_with_overlap_s")),
    Goal("A5", "4 KiB vs. concurrent 64 MiB allreduce", LANES, 10, ratio("both_s", "small_s")),
    Goal("A5", "64 MiB with vs. without concurrent 4 KiB", LANES, 0.95, ratio("alone_s", "both_s")),
    Goal("A6", "traffic reduction: gossip vs. allreduce", GOSSIP, 1.49,
         ratio("allreduce_megabytes", "gossip_megabytes")),
    Goal("A6", "gossip: pause / wait of a non-neighbor", GOSSIP, 2, ratio("pause_s", "other_s")),
    Goal("B2", "traffic reduction per host vs. DDP", SLOW, 1.49, traffic_reduction("hora", DDP)),
    Goal("S1", "100 Mbit/s step: uncompressed vs. DDP", SLOW, 0.97, speedup("hora", DDP)),
    Goal("S1", "100 Mbit/s step: Int8 vs. DDP", SLOW, 3.4, speedup("hora Int8", DDP)),
    Goal("S1", "100 Mbit/s step: Int4 vs. DDP", SLOW, 5.5, speedup("hora Int4", DDP)),
    Goal("S1", "100 Mbit/s step: TopK 1% vs. DDP", SLOW, 11, speedup("hora TopK 1 %", DDP)),
    Goal("S1", "100 Mbit/s step: PowerSGD vs. DDP", SLOW, 12, speedup("hora PowerSGD", DDP)),
    Goal("S2", "32 MiB at 1 Gbit/s: Int8 vs. float32", ALLREDUCE, 2.8, ratio("none_s", "int8_s")),
    Goal("S2", "32 MiB at 1 Gbit/s: Int4 vs. float32", ALLREDUCE, 4, ratio("none_s", "int4_s")),
    Goal("S2", "1 Gbit/s step: Int8 vs. DDP", FAST, 1.5, speedup("hora Int8", DDP)),
    Goal("S2", "1 Gbit/s step: Int8 vs. DDP with fp16", FAST, 1, speedup("hora Int8", DDP_FP16)),
    Goal("S3", '100 Mbit/s step: "auto" vs. best codec', SLOW, 0.97, AUTO),
    Goal("S3", '1 Gbit/s step: "auto" vs. best codec', FAST, 0.97, AUTO),
    Goal("S4", "Int8 encode + feedback, GB/s", KERNELS, 6, field("Encoding/int8_with_feedback")),
    Goal("S4", "Int8 decode + add, GB/s", KERNELS, 20, field("DecodingAndAdding/int8")),
    Goal("S4", "TopK 1% encode, GB/s", KERNELS, 5, field("Encoding/topk")),
)  # fmt: skip


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    rows = sorted({goal.row for goal in GOALS})
    parser.add_argument("rows", nargs="*", metavar="ROW", help=f"any of {', '.join(rows)}")
    parser.add_argument("--brief", action="store_true", help="smoke test: one round of each script")
    args = parser.parse_args()
    if unknown := set(args.rows) - set(rows):
        parser.error(f"unknown row {', '.join(sorted(unknown))}; valid rows: {', '.join(rows)}")
    return args


def run_script(run: Sequence[str], brief: bool) -> list[Record]:
    """Runs a script and returns its records. A script that fails prints its own error."""
    script, *argv = run
    with tempfile.NamedTemporaryFile("r", suffix=".jsonl") as output:
        command = [sys.executable, str(HERE / script), *argv, "--output", output.name]
        command += BRIEF.get(script, ()) if brief else ()
        subprocess.run(command, stdout=subprocess.DEVNULL, check=False)
        return [json.loads(line) for line in output]


def main() -> int:
    args = parse_arguments()
    goals = [goal for goal in GOALS if not args.rows or goal.row in args.rows]
    results: dict[tuple[str, ...], list[Record]] = {}
    missed = 0
    print(f"{'':4}{'':44}{'goal':>7}{'actual':>8}")
    for goal in goals:
        if goal.run not in results:
            results[goal.run] = run_script(goal.run, args.brief)
        value = goal.metric(results[goal.run]) if results[goal.run] else None
        status = "not measured" if value is None else "met" if value >= goal.minimum else "missed"
        missed += status != "met"
        shown = "" if value is None else f"{value:.2f}"
        print(f"{goal.row:4}{goal.description:44}{goal.minimum:7g}{shown:>8}  {status}", flush=True)
    return 1 if missed and not args.brief else 0


if __name__ == "__main__":
    sys.exit(main())
