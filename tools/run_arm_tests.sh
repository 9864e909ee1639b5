#!/usr/bin/env bash
# Builds the kernel tests for aarch64 in build/aarch64 and runs them under qemu. If a prerequisite
# is missing, prints the reason and succeeds, except under .ci/run.
#
# Usage: tools/run_arm_tests.sh
set -euo pipefail
cd "$(dirname "$0")/.."

skip() {
  echo "test-arm: skipped: $*"
  if [ -n "${TEST_INSTALLED:-}" ]; then exit 1; fi
  exit 0
}

for program in aarch64-linux-gnu-g++ qemu-aarch64-static; do
  command -v "$program" >/dev/null ||
    skip "$program not found (Debian: apt-get install g++-aarch64-linux-gnu qemu-user-static)"
done
tools/gather_arm_packages.sh || skip "apt-get has no packages for arm64"
cmake --preset aarch64 >build/aarch64/configure.log || { cat build/aarch64/configure.log; exit 1; }
cmake --build --preset aarch64 --target kernels_test

# Run one shard of the tests per core. ctest would start qemu once per test.
export GTEST_TOTAL_SHARDS=${CMAKE_BUILD_PARALLEL_LEVEL:-$(nproc)}
pids=()
for ((shard = 0; shard < GTEST_TOTAL_SHARDS; shard++)); do
  GTEST_SHARD_INDEX=$shard qemu-aarch64-static -L build/aarch64/root \
    build/aarch64/tests/cpp/kernels_test --gtest_brief=1 >"build/aarch64/shard.$shard.log" 2>&1 &
  pids+=($!)
done
for ((shard = 0; shard < GTEST_TOTAL_SHARDS; shard++)); do
  wait "${pids[shard]}" || { cat "build/aarch64/shard.$shard.log"; exit 1; }
  grep -E '^\[(=|  PASSED)' "build/aarch64/shard.$shard.log"
done
