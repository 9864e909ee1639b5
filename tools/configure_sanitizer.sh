#!/usr/bin/env bash
# Configures build/PRESET with a clang that has libFuzzer, which compiles in half of gcc's time, or
# else with the default compiler. With clang, the preset asan also builds the fuzz targets, which
# share the libraries of its tests.
#
# Usage: tools/configure_sanitizer.sh asan|tsan-ci
set -euo pipefail
cd "$(dirname "$0")/.."

preset=$1
build=build/$preset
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
fuzzers=OFF
if [ -n "$compiler" ] && [ "$preset" = asan ]; then fuzzers=ON; fi
options=(-DHORA_BUILD_FUZZERS="$fuzzers" ${compiler:+-DCMAKE_CXX_COMPILER="$compiler"})
# Changing the compiler requires a new CMake cache.
if ! grep -qs "^CMAKE_CXX_COMPILER:[A-Z]*=${compiler:-.*/c++}$" "$build/CMakeCache.txt"; then
  rm -rf "$build/CMakeCache.txt" "$build/CMakeFiles"
fi
cmake --preset "$preset" "${options[@]}" >"$build/configure.log" ||
  { cat "$build/configure.log"; exit 1; }
