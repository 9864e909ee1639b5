#!/usr/bin/env bash
# Benchmarks the release build and the other libraries, interleaved in one run of under 20 minutes.
# Writes the results, goals and plots to benchmarks/results/, and the table to README.md.
#
# Usage: tools/run_benchmarks.sh [options of benchmarks/peers/run.py]
set -euo pipefail
cd "$(dirname "$0")/.."

python benchmarks/peers/run.py --output benchmarks/results/peers.jsonl "$@"
if [ $# -eq 0 ]; then
  python benchmarks/peers/readme_table.py
fi
