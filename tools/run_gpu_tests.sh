#!/usr/bin/env bash
# Runs the GPU tests: the kernels against their CPU versions, the multi-rank tests with GPU tensors
# (1 and 2 ranks over NCCL; 2 and 4 ranks staged through host memory) and compute-sanitizer. One
# GPU is enough. gpu_suite.cmake defines them. Without nvcc and a GPU, prints a message and
# succeeds.
#
# Usage: tools/run_gpu_tests.sh [CTEST_OPTION...], for example --rerun-failed. --list runs nothing.
# Reads the variables of tools/gpu_build.sh and these:
#
#   PARTS    the parts ("cpp np1 np2 np4 sanitizer") or tests to run
#   RESULTS  the folder for the JUnit report, gpu-tests.xml; default: benchmarks/results
set -euo pipefail
cd "$(dirname "$0")/.."
# shellcheck source=tools/gpu_build.sh
. tools/gpu_build.sh
export OMP_NUM_THREADS=1

choose_python "${gpu_build_needs[@]}" "${gpu_test_needs[@]}"
mkdir -p build/gpu/suite
echo "include([[$PWD/tools/gpu_suite.cmake]])" >build/gpu/suite/CTestTestfile.cmake
ctest=(env HORA_PYTHON="$python" ctest --test-dir build/gpu/suite --no-tests=error)
if [ -n "${PARTS:-}" ]; then ctest+=(-L "^(${PARTS// /|})\$"); fi
if [ "${1:-}" = --list ]; then exec "${ctest[@]}" --show-only; fi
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
# The C++ tests do not import PyTorch, which would load its NCCL.
nccl=$("$python" -c 'import nvidia.nccl as n; print(n.__path__[0])' 2>/dev/null || true)/lib/libnccl.so.2
if [ -z "${HORA_NCCL_LIBRARY:-}" ] && [ -e "$nccl" ]; then export NCCL_OF_PYTORCH=HORA_NCCL_LIBRARY=$nccl; fi
report=$(realpath -m "${RESULTS:-benchmarks/results}/gpu-tests.xml")
exec "${ctest[@]}" --output-on-failure --no-label-summary --output-junit "$report" "$@"
