#!/usr/bin/env bash
# Builds hora in build/release and installs it like `pip install .`, showing the build progress.
# The tests are later built in the same folder, so that nothing is compiled twice.
#
# Usage: tools/install.sh PYTHON [NAME=VALUE...]   (NAME is a CMake option)
set -euo pipefail
cd "$(dirname "$0")/.."

python=$1
shift
log=build/install.log
mkdir -p build
settings=(--config-settings=build-dir=build/release)
for define in "$@"; do settings+=("--config-settings=cmake.define.$define"); done

if ! "$python" -m pip install --verbose --no-build-isolation --no-deps --force-reinstall \
  "${settings[@]}" . 2>&1 | tee "$log" | "$python" tools/show_progress.py; then
  grep -E -A5 'error|Error' "$log" | head -n 60 >&2 || true
  echo "install: failed; the full output is in $log" >&2
  exit 1
fi
