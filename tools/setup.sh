#!/usr/bin/env bash
# Installs the missing dependencies for building and running hora ("run") or for its tests ("test").
#
# Usage: [HORA_SETUP_ALL=1] tools/setup.sh run|test PYTHON VENV TORCH_REQUIREMENT
set -euo pipefail
cd "$(dirname "$0")/.."

purpose=$1 python=$2 venv=$3 torch=$4

# Install PyTorch concurrently with the system packages, unless creating the virtual environment
# needs one of them (python3-venv).
if "$python" -c 'import ensurepip' 2>/dev/null; then
  set -m # start a process group, so that one kill stops all of its processes
  tools/setup_torch.sh "$python" "$venv" "$torch" </dev/null &
  set +m
  torch_pid=$!
  trap 'kill -- "-$torch_pid" 2>/dev/null || true' EXIT
fi
tools/setup_system.sh "$purpose" "$python"
if [ -n "${torch_pid:-}" ]; then
  wait "$torch_pid"
else
  tools/setup_torch.sh "$python" "$venv" "$torch"
fi
tools/setup_python.sh "$purpose" "$venv"
