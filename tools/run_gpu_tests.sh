#!/usr/bin/env bash
# Runs the GPU tests: the kernels against their CPU versions, the multi-rank tests with GPU tensors
# (1 rank over NCCL; 2 and 4 ranks sharing the GPU, staged through host memory) and
# compute-sanitizer. Each step is recorded in benchmarks/results/gpu-tests.jsonl and .md when it
# ends, and is not repeated once it has passed. Without nvcc and a GPU, prints a message and
# succeeds.
#
# Usage: tools/run_gpu_tests.sh. Reads the variables of tools/gpu_build.sh and these:
#
#   PARTS    the parts or steps to run ("cpp np1 np2 np4 sanitizer"); --list shows them
#   LIMIT_S  time limit in seconds, including the build; exits with status 75, and a rerun resumes
#   FRESH    if set, also repeat the steps that have passed
#   RESULTS  the output folder
set -euo pipefail
cd "$(dirname "$0")/.."
# shellcheck source=tools/gpu_build.sh
. tools/gpu_build.sh
export OMP_NUM_THREADS=1

choose_python "${gpu_build_needs[@]}" "${gpu_test_needs[@]}"
options=(--parts "${PARTS:-cpp np1 np2 np4 sanitizer}")
if [ "${1:-}" = --list ]; then exec "$python" tools/gpu_tests.py --list "${options[@]}"; fi
echo "test-gpu: with $("$python" --version), $python"
if ! build_for_gpu; then
  echo "test-gpu: nothing to run: the CUDA plugin is not built (see cmake's output above)"
  exit 0
fi
"$python" -m hora.cli check | sed -n '/^Versions:/,/^This machine:/{/^This machine:/!p}'
if ! has_gpu; then
  if has_nvidia_gpu; then fail "PyTorch cannot use this machine's GPU; see the lines above"; fi
  build/gpu/tests/gpu/gpu_test --gtest_brief=1 | tail -n 4
  "$python" -m pytest -p no:cacheprovider -q tests/gpu | tail -n 4
  echo "test-gpu: NO USABLE GPU: the GPU tests were built, but not run"
  exit 0
fi
if [ -n "${RESULTS:-}" ]; then options+=(--results "$RESULTS"); fi
if [ -n "${FRESH:-}" ]; then options+=(--fresh); fi
if [ -n "${LIMIT_S:-}" ]; then options+=(--limit "$((LIMIT_S > SECONDS ? LIMIT_S - SECONDS : 1))"); fi
exec "$python" tools/gpu_tests.py "${options[@]}"
