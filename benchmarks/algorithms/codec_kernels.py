"""Single-thread encode and decode throughput in GB/s of floats: the medians of codec_bench.

python benchmarks/algorithms/codec_kernels.py
"""

from __future__ import annotations

import argparse
import json
import subprocess
from pathlib import Path

from two_hosts import report

PROGRAM = Path(__file__).resolve().parents[2] / "build" / "release" / "benchmarks" / "codec_bench"
OPTIONS = "format=json", "min_time=0.1", "repetitions=9", "enable_random_interleaving=true"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--output", type=Path, help="JSONL file to append to")
    args = parser.parse_args()
    if not PROGRAM.exists():
        raise SystemExit(f"{PROGRAM} not found. Build it with: make bench-algorithms ROWS=S4")
    stdout = subprocess.check_output([PROGRAM, *(f"--benchmark_{option}" for option in OPTIONS)])
    medians = [run for run in json.loads(stdout)["benchmarks"] if run["name"].endswith("_median")]
    report({run["run_name"]: run["bytes_per_second"] / 1e9 for run in medians}, args.output)


if __name__ == "__main__":
    main()
