#!/usr/bin/env bash
# Configures build/asan: the tests under AddressSanitizer and UndefinedBehaviorSanitizer, and the
# fuzz targets, which share their libraries. Prefers a clang with libFuzzer, which also compiles in
# half of gcc's time. Without such a clang, only the tests are built.
set -euo pipefail
cd "$(dirname "$0")/.."

build=build/asan
mkdir -p "$build"

# clang 14 and older cannot read the <source_location> of libstdc++.
find_clang() {
  local candidate
  for candidate in ${CXX:-} clang++ clang++-{21,20,19,18,17,16,15}; do
    if command -v "$candidate" >/dev/null &&
      "$candidate" -std=c++20 -fsanitize=fuzzer,address -x c++ - -o "$build/probe" 2>/dev/null <<'CODE'
#include <source_location>
std::source_location here = std::source_location::current();
extern "C" int LLVMFuzzerTestOneInput(const unsigned char*, unsigned long) { return 0; }
CODE
    then
      command -v "$candidate"
      return
    fi
  done
}

compiler=$(find_clang)
if [ -n "$compiler" ]; then
  options=(-DCMAKE_CXX_COMPILER="$compiler" -DHORA_BUILD_FUZZERS=ON)
else
  options=(-DHORA_BUILD_FUZZERS=OFF)
fi
# Changing the compiler requires a new CMake cache.
if ! grep -qs "^CMAKE_CXX_COMPILER:[A-Z]*=${compiler:-.*/c++}$" "$build/CMakeCache.txt"; then
  rm -rf "$build/CMakeCache.txt" "$build/CMakeFiles"
fi
cmake --preset asan "${options[@]}" >"$build/configure.log" ||
  { cat "$build/configure.log"; exit 1; }
