#!/usr/bin/env bash
# Builds a copy of examples/cpp against the hora and the PyTorch of a virtual environment, and runs
# both programs on 2 ranks. Nothing else of the checkout is used.
#
# Usage: tools/test_cpp_examples.sh VENV
set -euo pipefail

bin=$(realpath "$1")/bin
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cp -r "$(dirname "$0")/../examples/cpp/." "$work"
cd "$work"

prefixes=$("$bin/python" -c '
import hora, torch
print(hora.cmake_prefix_path, torch.utils.cmake_prefix_path, sep=";")')
cmake -B build -DCMAKE_PREFIX_PATH="$prefixes" --log-level=ERROR
cmake --build build --parallel 2
for program in allreduce train; do OMP_NUM_THREADS=1 "$bin/horarun" -np 2 "build/$program"; done
