#!/usr/bin/env python3
"""Injects random faults into elastic jobs and checks that no work is lost.

Each job has the faults of one scenario, derived from its seed. Afterwards every sample must have
been counted once, and the job must not leak a file, process or port. A table shows how long the
other ranks paused. A failing job prints its output; --scenario and --seed reproduce it.

Usage: tests/chaos/chaos.py [--minutes 15] [--scenario rank-faults …] [--np 4] [--seed N]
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

import leak_check
from fault_report import Fault, markdown
from scenarios import SCENARIOS


def run(scenario: str, seed: int, size: int, show_output: bool) -> list[Fault] | None:
    """Runs one job and returns its faults, or None if the job did not survive them."""
    before = leak_check.snapshot()
    folder = Path(tempfile.mkdtemp(prefix="hora-chaos-"))
    try:
        injected = SCENARIOS[scenario].run(seed, size, folder)
        leaked = leak_check.leaked_since(before, folder)
        assert not leaked, f"leaked: {leaked}"
    except (AssertionError, subprocess.TimeoutExpired) as error:
        if (folder / "output").exists():
            print(*(folder / "output").read_text().splitlines()[-60:], sep="\n")
        print(
            f"chaos: FAILED: --scenario {scenario} --np {size} --seed {seed}\n{error}", flush=True
        )
        return None
    if show_output:
        print((folder / "output").read_text())
    shutil.rmtree(folder)
    return injected


def main() -> int:
    """Runs jobs until the time limit. Returns 1 if any job failed."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0])
    parser.add_argument("--minutes", type=float, default=15.0)
    parser.add_argument(
        "--scenario", nargs="+", choices=SCENARIOS, default=list(SCENARIOS), dest="scenarios"
    )
    parser.add_argument("--np", type=int, default=4, dest="size")
    parser.add_argument("--seed", type=int, help="run one job of each scenario and show its output")
    args = parser.parse_args()
    if reason := leak_check.skip_reason():
        print(f"chaos: not checking for leaked files and ports: {reason}")
    else:
        leak_check.enter_namespaces()
    scenarios = [name for name in args.scenarios if not SCENARIOS[name].skip_reason]
    for name in set(args.scenarios) - set(scenarios):
        print(f"chaos: {name}: skipped: {SCENARIOS[name].skip_reason}")
    first_seed = random.SystemRandom().randrange(1 << 30) if args.seed is None else args.seed
    deadline = time.monotonic() + (60 * args.minutes if args.seed is None else 0)
    faults: dict[str, list[Fault]] = defaultdict(list)
    elapsed_s = dict.fromkeys(scenarios, 0.0)  # seconds; all scenarios get equal time
    count = failed = 0
    while count < len(scenarios) or time.monotonic() < deadline:
        scenario = min(scenarios, key=elapsed_s.__getitem__)
        seed = first_seed + (count if args.seed is None else 0)
        count += 1
        start = time.monotonic()
        injected = run(scenario, seed, args.size, show_output=args.seed is not None)
        failed += injected is None
        elapsed_s[scenario] += time.monotonic() - start
        faults[scenario] += injected or []
        if sys.stderr.isatty():
            print(f"\r{count} jobs, {deadline - start:.0f} s left ", end="\r", file=sys.stderr)
    summary = f"{failed} FAILED" if failed else "no samples lost or duplicated, no leaks"
    print(f"chaos: {count} jobs from seed {first_seed}: {summary}")
    print(markdown(faults))
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
