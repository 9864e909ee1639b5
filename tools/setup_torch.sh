#!/usr/bin/env bash
# Creates the virtual environment and installs torch if it is missing.
#
# Usage: tools/setup_torch.sh PYTHON VENV TORCH_REQUIREMENT
set -euo pipefail

python=$1 venv=$2 torch=$3
is_recent='import sys; sys.exit(sys.version_info < (3, 10))'

if [ ! -x "$venv/bin/python" ]; then
  for candidate in "$python" python3.{15..10}; do
    if "$candidate" -c "$is_recent" 2>/dev/null; then
      found=$candidate
      break
    fi
  done
  if [ -z "${found:-}" ]; then
    echo "setup: no Python 3.10 or newer found ($python is" \
      "$("$python" --version 2>&1 || true)); set PYTHON=/path/to/python3" >&2
    exit 1
  fi
  echo "setup: $venv with $("$found" --version)"
  "$found" -m venv "$venv"
fi
if ! "$venv/bin/python" -c "$is_recent"; then
  echo "setup: $venv has $("$venv/bin/python" --version), 3.10 or newer is needed; remove it" >&2
  exit 1
fi

if ! "$venv/bin/python" -c 'import torch' 2>/dev/null; then
  echo "setup: installing PyTorch (TORCH=torch==VERSION selects a release)"
  # tools/setup_python.sh compiles the modules that are used, by importing torch.
  "$venv/bin/python" -m pip --disable-pip-version-check install --quiet --no-compile "$torch"
fi
