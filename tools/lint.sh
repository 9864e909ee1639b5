#!/usr/bin/env bash
# Runs ruff, clang-format, codespell, mypy and pyright. With --fix, formats the sources instead.
set -euo pipefail
cd "$(dirname "$0")/.."

paths=(conftest.py)
for folder in python tests tools cmake benchmarks examples; do
  if [ -d "$folder" ]; then paths+=("$folder"); fi
done
mapfile -t cpp < <(find include csrc tests benchmarks examples -name third_party -prune \
  -o \( -name '*.h' -o -name '*.cc' -o -name '*.cu' \) -print 2>/dev/null | sort)

if [ "${1:-}" = --fix ]; then
  clang-format -i "${cpp[@]}"
  ruff check --quiet --fix-only "${paths[@]}"
  ruff format --quiet "${paths[@]}"
  ruff check --quiet "${paths[@]}"
  echo "format: done"
else
  ruff check --quiet "${paths[@]}"
  ruff format --quiet --check "${paths[@]}"
  clang-format --dry-run -Werror "${cpp[@]}"
  codespell
  mypy --no-error-summary -p hora -p _hora_autoload
  mypy --no-error-summary tests/typing/consumer.py
  python tests/typing/check_manual.py
  echo "lint: clean"
fi
