"""Where the time of all cores goes, for what the goals measure. Needs perf, and root.

    python benchmarks/peers/profiles.py P11 P17     # `make bench-profiles` runs all of them

Let nothing else run meanwhile: perf looks at the whole machine.
"""

from __future__ import annotations

import argparse
import re
import shutil
import statistics
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from itertools import groupby
from pathlib import Path
from typing import NamedTuple

import hosts
from driver import RunningPeer
from goals import KIB, MIB, format_number
from installation import Installation
from peers import all_peers
from protocol import Burst, Case
from sections import LOADERS, resnet50

BUILD = Path(__file__).resolve().parents[2] / "build"
SECONDS = 3
# What a line of perf counts as, "process;library;function": the first kind that fits.
KINDS = {
    "loaders": r"^pt_data_worker",
    "waiting": r"^swapper|Await|ExchangeLines|ProcessSet::(Wait|HasWork)|NeedsAttention",
    "scheduling": r"sched|task_switch|futex|wake_up|pick_|_entity|update_curr",
    "copies": r"memmove|memcpy|NonTemporal|ForEachPeerSlice|_copy_(to|from)_iter|rep_movs",
    "reduction": r"ReduceKernels|Reduction|gloo_plugin.*Apply",
    "checksums": r"ByInstruction|::Fold",
    "encryption": r";lib(crypto|ssl)",
    "page faults": r"\[k\].*(_fault|clear_page|post_alloc_hook|folio|_pages?\b|pte)",
    "other kernel": r";\[kernel",
    "Python": r";(lib)?python",
    "PyTorch": r";lib(torch|c10)",
    "hora": r";(_core|hora_)",
    "other": "",
}


class Subject(NamedTuple):
    """``order`` is what the peer is told again and again."""

    goal: str
    what: str
    peer: str
    ranks: int
    order: str


def order_of(nbytes: int, op: str = "allreduce", **how: str) -> str:
    """Enough calls that what comes before and between them does not count."""
    return Case(op, nbytes, **how).order(5, max(20, min(2000, 256 * MIB // nbytes)), False)


def subjects() -> Iterator[Subject]:
    """Those of one peer follow each other."""
    for goal, what, order in (
        ("P1", "4 B", Case("allreduce", 4, mode="submit").order(5, 100_000, False)),
        ("P4", "64 KiB", order_of(64 * KIB)),
        ("P5", "1 MiB", order_of(MIB)),
        ("P5", "1 MiB, zero-copy", order_of(MIB, mode="zero")),
        ("P9", "1 MiB of bfloat16", order_of(MIB, dtype="bfloat16")),
        ("P16", "broadcast, 1 MiB", order_of(MIB, "broadcast")),
        ("P16", "alltoall, 1 MiB", order_of(MIB, "alltoall")),
    ):
        yield Subject(goal, f"{what}, core", "hora-core", 2, order)
    for goal, what, order in (
        ("P2", "4 B", order_of(4)),
        ("P6", "64 MiB", order_of(64 * MIB)),
        ("P6", "64 MiB, zero-copy", order_of(64 * MIB, mode="zero")),
        ("P10", "ResNet-50", Burst("", resnet50()).order(200, 1, False)),
        ("P10", "ResNet-50, zero-copy", Burst("", resnet50(), "zero").order(200, 1, False)),
        ("P11", "500 × 64 floats", Burst("", (64,) * 500).order(1000, 1, False)),
        ("P12", "step, digits", "train digits 1000"),
        ("P12", "step, gpt", "train gpt 40"),
        ("P12", "step, wide", "train wide 20"),
        ("P16", "broadcast, 64 MiB", order_of(64 * MIB, "broadcast")),
        ("P16", "alltoall, 64 MiB", order_of(64 * MIB, "alltoall")),
        ("P8", "1 MiB, with data loaders", Case("allreduce", MIB).order(200, 1, False)),
    ):
        yield Subject(goal, what, "hora", 2, order)
    yield Subject("P3", "4 B, 4 ranks", "hora", 4, order_of(4))
    yield Subject("P7", "64 MiB, 4 ranks", "hora", 4, order_of(64 * MIB))
    yield Subject("P7", "64 MiB, 4 ranks, zero-copy", "hora", 4, order_of(64 * MIB, mode="zero"))
    yield Subject("P17", "two hosts, 4 B", "hora-auth", 4, order_of(4))
    for goal, peer in (("P17", "auth"), ("P18", "tls"), ("P19", "over-gloo"), ("P19", "over-mpi")):
        yield Subject(goal, f"two hosts, 16 MiB, {peer}", f"hora-{peer}", 4, order_of(16 * MIB))


def shares(report: str) -> str:
    """The kinds that have 2 % or more of perf's lines "samples;process;library;function"."""
    samples: Counter[str] = Counter()
    for count, where in re.findall(r"^ *(\d+) *;(.*)", report, re.MULTILINE):
        samples[next(kind for kind in KINDS if re.search(KINDS[kind], where))] += int(count)
    percent = {kind: round(100 * count / samples.total()) for kind, count in samples.most_common()}
    return ", ".join(f"{kind} {share}" for kind, share in percent.items() if share >= 2)


def profile(peer: RunningPeer, subject: Subject) -> str:
    """A row of the table."""
    if subject.goal == "P8":
        peer.ask(f"loaders {LOADERS}")
    peer.ask(subject.order)
    times: list[float] = []
    with tempfile.TemporaryDirectory() as folder:
        record = ["perf", "record", "-o", "data", "-q", "-a", "-e", "cpu-clock"]
        with subprocess.Popen([*record, "sleep", str(SECONDS)], cwd=folder) as perf:
            while perf.poll() is None:
                times += peer.ask(subject.order).times_us
        report = ["perf", "report", "-i", "data", "-q", "-t", ";", "-F", "sample,comm,dso,sym"]
        found = shares(subprocess.check_output(report, cwd=folder, text=True))
    return (
        f"| {subject.goal} | {subject.what} | {format_number(statistics.median(times))} | {found} |"
    )


def rows(chosen: Sequence[Subject]) -> Iterator[str]:
    installed = Installation(BUILD / "peers")
    installed.prepare(["openmpi"], lambda line: print(line, file=sys.stderr))
    for (name, ranks), own in groupby(chosen, lambda one: (one.peer, one.ranks)):
        with ExitStack() as stack:
            peers = all_peers(installed, BUILD / "release" / "peers", ranks)
            if name not in (peer.name for peer in peers):
                peers = hosts.all_peers(stack.enter_context(hosts.Cable()), installed)
            peer = next((one for one in peers if one.name == name), None)
            if peer is None:
                print(f"{name} is left out: {installed.reasons['openmpi']}", file=sys.stderr)
                continue
            running = stack.enter_context(RunningPeer(peer, ranks))
            for subject in own:
                print(f"{subject.goal}: {subject.what}", file=sys.stderr)
                yield profile(running, subject)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("goals", nargs="*", metavar="GOAL", type=str.upper, help="default: all")
    parser.add_argument("--output", type=Path, help="also write the table there")
    args = parser.parse_args()
    if unknown := set(args.goals) - {one.goal for one in subjects()}:
        parser.error(f"there is no profile of {', '.join(sorted(unknown))}")
    if not shutil.which("perf"):
        parser.error("perf is not installed (Debian: linux-perf)")
    if reason := hosts.why_impossible():
        parser.error(reason)
    chosen = [one for one in subjects() if one.goal in args.goals or not args.goals]
    lines = sorted(rows(chosen), key=lambda row: int(row.split()[1][1:]))
    table = "\n".join(["| Goal | Case | µs | % of CPU time |", "|---|---|---|---|", *lines])
    print(table)
    if args.output:
        args.output.write_text(f"{table}\n", encoding="utf-8")


if __name__ == "__main__":
    main()
