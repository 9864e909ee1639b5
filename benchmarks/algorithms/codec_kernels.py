"""How many GB of floats a thread encodes and decodes in a second: medians of codec_bench.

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
    parser.add_argument("--output", type=Path, help="JSONL to append to")
    args = parser.parse_args()
    if not PROGRAM.exists():
        raise SystemExit(f"there is no {PROGRAM}: make bench-algorithms ROWS=S4 builds it")
    said = subprocess.check_output([PROGRAM, *(f"--benchmark_{one}" for one in OPTIONS)])
    medians = [one for one in json.loads(said)["benchmarks"] if one["name"].endswith("_median")]
    report({one["run_name"]: one["bytes_per_second"] / 1e9 for one in medians}, args.output)


if __name__ == "__main__":
    main()
