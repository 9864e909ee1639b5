#!/usr/bin/env python3
"""Injects random faults into elastic jobs and checks that no work is lost.

Each job has faults of one cause, derived from its seed. Afterwards every sample must have been
counted once, and the job must not leak a file, process or port. A table shows how long the other
ranks paused. A failing job prints its output; --cause and --seed reproduce it.

With --against torchrun, runs the same training and kills under both launchers and compares them.

Usage: tests/chaos/chaos.py [--minutes 15] [--cause ranks …] [--np 4] [--seed N]
       tests/chaos/chaos.py --against torchrun [--np 4] [--seed N]
"""

from __future__ import annotations

import argparse
import random
import shutil
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from pathlib import Path

import census
import rivals
from causes import CAUSES
from table import Fault, markdown


def run(cause: str, seed: int, size: int, show_output: bool) -> list[Fault] | None:
    """Runs one job and returns its faults, or None if the job did not survive them."""
    before = census.snapshot()
    folder = Path(tempfile.mkdtemp(prefix="hora-chaos-"))
    try:
        found = CAUSES[cause].run(seed, size, folder)
        leaked = census.leaked_since(before, folder)
        assert not leaked, f"leaked: {leaked}"
    except (AssertionError, subprocess.TimeoutExpired) as error:
        if (folder / "output").exists():
            print(*(folder / "output").read_text().splitlines()[-60:], sep="\n")
        print(f"chaos: FAILED: --cause {cause} --np {size} --seed {seed}\n{error}", flush=True)
        return None
    if show_output:
        print((folder / "output").read_text())
    shutil.rmtree(folder)
    return found


def main() -> int:
    """Runs jobs until the time limit. Returns 1 if any job failed."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0])
    parser.add_argument("--minutes", type=float, default=15.0)
    parser.add_argument("--cause", nargs="+", choices=CAUSES, default=list(CAUSES), dest="causes")
    parser.add_argument("--np", type=int, default=4, dest="size")
    parser.add_argument("--seed", type=int, help="run one job of each cause and show its output")
    parser.add_argument("--against", choices=["torchrun"], help="compare with this launcher")
    args = parser.parse_args()
    if args.against:
        rivals.compare(args.size, args.seed or 0)
        return 0
    if reason := census.why_impossible():
        print(f"chaos: not checking for leaked files and ports: {reason}")
    else:
        census.enter_namespaces()
    causes = [name for name in args.causes if not CAUSES[name].skip_reason]
    for name in set(args.causes) - set(causes):
        print(f"chaos: {name}: skipped: {CAUSES[name].skip_reason}")
    first = random.SystemRandom().randrange(1 << 30) if args.seed is None else args.seed
    deadline = time.monotonic() + (60 * args.minutes if args.seed is None else 0)
    faults: dict[str, list[Fault]] = defaultdict(list)
    spent = dict.fromkeys(causes, 0.0)  # seconds; all causes get equal time
    count = failed = 0
    while count < len(causes) or time.monotonic() < deadline:
        cause = min(causes, key=spent.__getitem__)
        seed = first + (count if args.seed is None else 0)
        count += 1
        began = time.monotonic()
        found = run(cause, seed, args.size, show_output=args.seed is not None)
        failed += found is None
        spent[cause] += time.monotonic() - began
        faults[cause] += found or []
        if sys.stderr.isatty():
            print(f"\r{count} jobs, {deadline - began:.0f} s left ", end="\r", file=sys.stderr)
    verdict = f"{failed} FAILED" if failed else "no samples lost or duplicated, no leaks"
    print(f"chaos: {count} jobs from seed {first}: {verdict}")
    print(markdown(faults))
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
