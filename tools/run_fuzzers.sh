#!/usr/bin/env bash
# Builds the fuzz targets of tests/fuzz with clang and runs each for SECONDS, up to two at a time.
# The seed inputs are in tests/fuzz/seeds. The corpus is kept in build/fuzz/corpus, and failing
# inputs are saved in build/fuzz/findings.
#
# Usage: tools/run_fuzzers.sh [SECONDS [TARGET...]]
set -euo pipefail
cd "$(dirname "$0")/.."

seconds=${1:-60}
if [ $# -gt 0 ]; then shift; fi
build=build/asan fuzz=build/fuzz
mkdir -p "$fuzz/findings"

tools/configure_sanitizer.sh asan
if ! grep -q '^HORA_BUILD_FUZZERS:BOOL=ON' "$build/CMakeCache.txt"; then
  echo "fuzz: skipped: no clang++ 15 or newer with libFuzzer is installed" \
    "(Debian: apt-get install clang-16 libclang-rt-16-dev)"
  if [ -n "${TEST_INSTALLED:-}" ]; then exit 1; fi # .ci/run has installed clang
  exit 0
fi

targets=("$@")
if [ ${#targets[@]} = 0 ]; then
  for source in tests/fuzz/*_fuzz.cc; do targets+=("$(basename "$source" .cc)"); done
fi
cmake --build "$build" --target "${targets[@]}"

# TARGET: runs one fuzz target and prints its result.
fuzz() {
  local target=$1 corpus=$fuzz/corpus/$1 seeds=tests/fuzz/seeds/$1 log=$fuzz/$1.log
  local folders=("$corpus")
  mkdir -p "$corpus"
  if [ -d "$seeds" ]; then folders+=("$seeds"); fi
  if ! "$build/tests/fuzz/$target" -max_total_time="$seconds" -timeout=10 -rss_limit_mb=1024 \
    -malloc_limit_mb=256 -max_len=4096 -print_final_stats=1 \
    -artifact_prefix="$fuzz/findings/$target-" "${folders[@]}" >"$log" 2>&1; then
    tail -n 60 "$log" >&2
    echo "$target: FAILED; the input is in $fuzz/findings, the output in $log"
    return 1
  fi
  echo "$target: $(awk '/number_of_executed_units/ {print $2}' "$log") inputs in $seconds s," \
    "$(find "$corpus" -type f | wc -l) kept"
}

echo "fuzz: ${#targets[@]} targets, $seconds s each"
max_running=$(($(nproc) < 2 ? 1 : 2))
running=0
failed=0
for target in "${targets[@]}"; do
  if [ "$running" = "$max_running" ]; then
    wait -n || failed=1
    running=$((running - 1))
  fi
  fuzz "$target" &
  running=$((running + 1))
done
for ((; running > 0; running--)); do wait -n || failed=1; done
if [ "$failed" = 1 ]; then exit 1; fi
echo "fuzz: nothing found"
