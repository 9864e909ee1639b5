#!/usr/bin/env bash
# Runs the GPU benchmarks and writes benchmarks/results/gpu.jsonl and gpu.md. Without a GPU, prints
# a message and writes nothing.
#
# Usage: tools/run_gpu_benchmarks.sh. Reads the variables of tools/gpu_build.sh and these:
#
#   PARTS    a subset of "pack submit step staged"; the results of the other parts are kept
#   LIMIT_S  time limit in seconds, including the build; lists what remains and exits with status 75
#   COMMIT   the commit to record, if the tree is not a git clone
#   RESULTS  the output folder
set -euo pipefail
cd "$(dirname "$0")/.."
# shellcheck source=tools/gpu_build.sh
. tools/gpu_build.sh

choose_python "${gpu_build_needs[@]}"
if ! has_gpu; then
  if has_nvidia_gpu; then fail "$python cannot use this machine's GPU; torch.cuda.init() shows the reason"; fi
  echo "bench-gpu: skipped: PyTorch found no usable GPU"
  exit 0
fi
if ! build_for_gpu; then
  echo "bench-gpu: nothing to measure: the CUDA plugin is not built (see cmake's output above)"
  exit 0
fi
options=(--pack-bench build/gpu/tests/gpu/pack_bench)
if [ -n "${RESULTS:-}" ]; then options+=(--output "$RESULTS"); fi
if [ -n "${PARTS:-}" ]; then options+=(--parts "$PARTS"); fi
if [ -n "${LIMIT_S:-}" ]; then options+=(--limit "$((LIMIT_S > SECONDS ? LIMIT_S - SECONDS : 1))"); fi
exec "$python" benchmarks/gpu/run.py "${options[@]}"
