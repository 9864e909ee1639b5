#!/usr/bin/env python3
"""Let elastic jobs fail at random, and see that nothing is lost.

Each job has faults of one cause, drawn from its seed. Afterwards every sample must have counted
once, and nothing of the job may be left: no file, process or port. A table says how long the other
ranks stood still. A job that fails shows its output, and --cause and --seed run it again.

With --against torchrun, it trains once under each of both with the same kills, and compares them.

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


def run(cause: str, seed: int, size: int, is_shown: bool) -> list[Fault] | None:
    """What went wrong in one job; None if the job has not outlived it."""
    before = census.take()
    folder = Path(tempfile.mkdtemp(prefix="hora-chaos-"))
    try:
        found = CAUSES[cause].run(seed, size, folder)
        left = census.left_since(before, folder)
        assert not left, f"still there: {left}"
    except (AssertionError, subprocess.TimeoutExpired) as error:
        if (folder / "output").exists():
            print(*(folder / "output").read_text().splitlines()[-60:], sep="\n")
        print(f"chaos: FAILED: --cause {cause} --np {size} --seed {seed}\n{error}", flush=True)
        return None
    if is_shown:
        print((folder / "output").read_text())
    shutil.rmtree(folder)
    return found


def main() -> int:
    """Runs jobs until the time is over; 1 if one has failed."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0])
    parser.add_argument("--minutes", type=float, default=15.0)
    parser.add_argument("--cause", nargs="+", choices=CAUSES, default=list(CAUSES), dest="causes")
    parser.add_argument("--np", type=int, default=4, dest="size")
    parser.add_argument("--seed", type=int, help="run one job of each cause and show its output")
    parser.add_argument("--against", choices=["torchrun"], help="compare both instead")
    given = parser.parse_args()
    if given.against:
        rivals.compare(given.size, given.seed or 0)
        return 0
    if problem := census.why_impossible():
        print(f"chaos: files and ports that jobs leave are not looked for: {problem}")
    else:
        census.move_out()
    causes = [one for one in given.causes if not CAUSES[one].why_not]
    for one in set(given.causes) - set(causes):
        print(f"chaos: {one}: skipped: {CAUSES[one].why_not}")
    first = random.SystemRandom().randrange(1 << 30) if given.seed is None else given.seed
    ending = time.monotonic() + (60 * given.minutes if given.seed is None else 0)
    faults: dict[str, list[Fault]] = defaultdict(list)
    spent = dict.fromkeys(causes, 0.0)  # seconds; each cause gets as many
    count = failed = 0
    while count < len(causes) or time.monotonic() < ending:
        cause = min(causes, key=spent.__getitem__)
        seed = first + (count if given.seed is None else 0)
        count += 1
        began = time.monotonic()
        found = run(cause, seed, given.size, is_shown=given.seed is not None)
        failed += found is None
        spent[cause] += time.monotonic() - began
        faults[cause] += found or []
        if sys.stderr.isatty():
            print(f"\r{count} jobs, {ending - began:.0f} s left ", end="\r", file=sys.stderr)
    verdict = f"{failed} FAILED" if failed else "no sample lost or twice, nothing left"
    print(f"chaos: {count} jobs from seed {first}: {verdict}")
    print(markdown(faults))
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
