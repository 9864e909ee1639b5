"""Compares hora with other communication libraries (peers), interleaved in one run.

    python benchmarks/peers/run.py                                   # everything: `make bench`
    python benchmarks/peers/run.py --section sizes --ranks 2 --sizes 64K,1M
    python benchmarks/peers/run.py --section others --peers hora-core,openmpi --ops broadcast

Results are printed. With --output, they are also written as JSON lines, with goals.md next to them.
"""

from __future__ import annotations

import argparse
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import hosts
import once
import programs
import report
import sections
from driver import PeerError, RunningPeer
from goals import page, table
from installation import WHEELS, Installation
from peers import all_peers
from protocol import parse_bytes
from rich.console import Console
from screen import Screen, show, show_goals

ROOT = Path(__file__).resolve().parents[2]
# Sections that share one set of running peers, and sections that start their own processes.
SHARED_SECTIONS = {
    "sizes": sections.sizes,
    "dtypes": sections.dtypes,
    "bursts": sections.bursts,
    "loaders": sections.loaders,
    "others": sections.others,
}
STANDALONE_SECTIONS = ("idle", "startup", "training", "negotiation")
ONLY_TWO_RANKS = {"dtypes", "bursts", "loaders", "others"}


def comma_list(text: str) -> tuple[str, ...]:
    return tuple(item.strip() for item in text.split(",") if item.strip())


def parse_arguments(argv: list[str] | None = None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    all_sections = (*SHARED_SECTIONS, "hosts", *STANDALONE_SECTIONS)
    parser.add_argument(
        "--section",
        type=comma_list,
        default=all_sections,
        help=f"any of {', '.join(all_sections)} (default: all)",
    )
    parser.add_argument(
        "--ranks", type=comma_list, default=("2", "4"), help="world sizes (default: 2,4)"
    )
    parser.add_argument(
        "--sizes", type=comma_list, help="message sizes for sections sizes and hosts, e.g. 4,64K,1M"
    )
    parser.add_argument(
        "--ops", type=comma_list, default=sections.OPS, help="collectives for section others"
    )
    parser.add_argument("--peers", type=comma_list, help="peers to run (default: all installable)")
    parser.add_argument("--rounds", type=int, default=9, help="measurements per peer (default: 9)")
    parser.add_argument(
        "--core-program",
        type=Path,
        default=ROOT / "build" / "release" / "peers" / "hora_worker",
        help="hora_worker of the build to measure; memory_worker must be in the same directory",
    )
    parser.add_argument("--installation", type=Path, default=ROOT / "build" / "peers")
    parser.add_argument("--output", type=Path, help="JSONL to write (default: none)")
    return parser.parse_args(argv)


def selected_peers(
    args: argparse.Namespace, installed: Installation, ranks: int
) -> list[RunningPeer]:
    """Returns the selected peers without starting them."""
    peers = all_peers(installed, args.core_program.resolve().parent, ranks)
    return [RunningPeer(p, ranks) for p in peers if args.peers is None or p.name in args.peers]


def run_shared(
    args: argparse.Namespace, installed: Installation, screen: Screen
) -> Iterator[dict[str, Any]]:
    """Runs the selected shared sections for each world size."""
    names = [name for name in SHARED_SECTIONS if name in args.section]
    sizes = selected_sizes(args, sections.SIZES)
    for ranks in map(int, args.ranks):
        todo = [name for name in names if ranks == 2 or name not in ONLY_TWO_RANKS]
        if not todo:
            continue
        with ExitStack() as stack:
            running = []
            for peer in selected_peers(args, installed, ranks):
                screen.update(f"starting {peer.peer.name}, {ranks} ranks")
                try:
                    running.append(stack.enter_context(peer))
                except PeerError as error:
                    screen.log(f"skipping {peer.peer.name}: {error}")
                    yield {"section": "peers", "peer": peer.peer.name, "refusal": str(error)}
            bench = sections.Bench(running, args.rounds, sizes, args.ops, screen.update)
            for name in todo:
                yield from SHARED_SECTIONS[name](bench)


def run_hosts(
    args: argparse.Namespace, installed: Installation, screen: Screen
) -> Iterator[dict[str, Any]]:
    """Runs the two-host section. Anything that cannot run is skipped, and the reason recorded."""
    if "hosts" not in args.section:
        return
    if reason := hosts.why_impossible():
        screen.log(f"skipping section hosts: {reason}")
        yield {"section": "hosts", "refusal": reason}
        return
    with hosts.Cable() as cable, ExitStack() as stack:
        peers = hosts.all_peers(cable, installed)
        selected = [peer for peer in peers if args.peers is None or peer.name in args.peers]
        running = []
        for peer in selected:
            screen.update(f"starting {peer.name} on two hosts")
            try:
                running.append(stack.enter_context(RunningPeer(peer, hosts.RANKS)))
            except PeerError as error:
                screen.log(f"skipping {peer.name} on two hosts: {error}")
                yield {"section": "hosts", "peer": peer.name, "refusal": str(error)}
        if running:
            bench = sections.Bench(running, args.rounds, progress=screen.update)
            yield from sections.hosts(bench, cable, selected_sizes(args, sections.HOSTS_SIZES))


def selected_sizes(args: argparse.Namespace, default: tuple[int, ...]) -> tuple[int, ...]:
    """Returns the --sizes values in bytes, or ``default`` if the flag is absent."""
    return tuple(map(parse_bytes, args.sizes)) if args.sizes else default


def count_steps(args: argparse.Namespace) -> int:
    """Returns the expected number of progress steps, for estimating the remaining time."""
    sizes = len(args.sizes or sections.SIZES)
    cases = {"sizes": sizes, "dtypes": 2, "bursts": 3, "loaders": 3, "others": 2 * len(args.ops)}
    total = 0
    for ranks in args.ranks:
        names = [
            n
            for n in SHARED_SECTIONS
            if n in args.section and (ranks == "2" or n not in ONLY_TWO_RANKS)
        ]
        total += sum(cases[name] for name in names)
    standalone = sum(
        (once.STEPS | programs.STEPS)[name] for name in STANDALONE_SECTIONS if name in args.section
    )
    if "hosts" in args.section:
        total += len(args.sizes or sections.HOSTS_SIZES)
    return total * (int(args.rounds) + 1) + standalone


def run_standalone(args: argparse.Namespace, screen: Screen) -> Iterator[dict[str, Any]]:
    """Runs the selected sections that start their own processes."""
    micro = args.core_program.resolve().parents[1] / "benchmarks"
    parts: dict[str, Callable[[], Iterator[dict[str, Any]]]] = {
        "idle": lambda: once.idle(screen.update),
        "startup": lambda: once.startup(screen.update),
        "training": lambda: programs.training(screen.update),
        "negotiation": lambda: programs.negotiation(screen.update, micro),
    }
    for name in STANDALONE_SECTIONS:
        if name in args.section:
            try:
                yield from parts[name]()
            except (PeerError, programs.ProgramError) as error:
                screen.log(f"skipping section {name}: {error}")
                yield {"section": name, "refusal": str(error)}


def publish(records: list[dict[str, Any]], args: argparse.Namespace, console: Console) -> None:
    """Prints the tables and, with --output, writes the records and goals.md."""
    show(records, console)
    rows = table(records)
    show_goals(rows, console)
    if args.output:
        report.write_jsonl(args.output, records)
        args.output.with_name("goals.md").write_text(page(rows), encoding="utf-8")


def main(argv: list[str] | None = None) -> int:
    args = parse_arguments(argv)
    # Both signals must raise, so that the peers are stopped. Background jobs ignore SIGINT.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    signal.signal(signal.SIGINT, signal.default_int_handler)
    console = Console(stderr=True)
    installed = Installation(args.installation)
    selected = [name for name in WHEELS if args.peers is None or name in args.peers]
    installed.prepare(selected, console.print)
    records: list[dict[str, Any]] = [report.context() | {"peers": dict(installed.versions)}]
    records += [
        {"section": "peers", "peer": name, "refusal": reason}
        for name, reason in installed.reasons.items()
    ]
    try:
        with Screen(console, count_steps(args)) as screen:
            records += run_shared(args, installed, screen)
            records += run_hosts(args, installed, screen)
            records += run_standalone(args, screen)
    except KeyboardInterrupt:
        console.print("interrupted; all peers were stopped")
        return 130
    publish(records, args, Console())
    return 0


if __name__ == "__main__":
    sys.exit(main())
