#!/usr/bin/env bash
# Builds the GPU tests and benchmarks in build/gpu, for this machine's GPU. run_gpu_tests.sh and
# run_gpu_benchmarks.sh source this file from the repository root. Installs nothing, and downloads
# nothing if the libraries of tools/setup_system.sh are installed (CMAKE_PREFIX_PATH is honored).
#
# Usage: tools/gpu_build.sh
#
#   HORA_PYTHON              the Python to use; default: the first in PATH or VENV that has a CUDA
#                            build of PyTorch and the dependencies of hora and its tests
#   HORA_CUDA_ARCHITECTURES  the CMake option; default: the GPUs that nvidia-smi reports, or all

gpu_build_needs=(torch pybind11 numpy psutil rich yaml cloudpickle typing_extensions)
gpu_test_needs=(pytest pytest_timeout hypothesis)

# Prints "KIND|VERSION|MISSING": cuda, cpu or none; the PyTorch version; the missing pip packages.
describe_python='
import importlib.util, sys
version = "Python %d.%d" % sys.version_info[:2]
names = {"yaml": "pyyaml", "pytest_timeout": "pytest-timeout", "typing_extensions": "typing-extensions"}
lacks = [names.get(one, one) for one in sys.argv[1:] if importlib.util.find_spec(one) is None]
kind = "none"
if sys.version_info < (3, 10):
    lacks = ["python>=3.10"]
elif "torch" not in lacks:
    try:
        import torch
        kind, version = "cuda" if torch.version.cuda else "cpu", "PyTorch " + torch.__version__
    except Exception as error:
        lacks = ["torch that can be imported (%s)" % str(error).splitlines()[0][:200]]
print(kind, version, ", ".join(lacks), sep="|")
'

fail() {
  echo "gpu: $*" >&2
  exit 1
}

has_nvidia_gpu() { nvidia-smi -L 2>/dev/null | grep -q '^GPU '; }

python_candidates() {
  if [ -n "${HORA_PYTHON:-}" ]; then
    command -v "$HORA_PYTHON" || fail "HORA_PYTHON is $HORA_PYTHON: command not found"
  else
    type -aP python3 python | awk '!seen[$0]++'
    ! [ -x "${VENV:-.venv}/bin/python" ] || realpath -s "${VENV:-.venv}/bin/python"
  fi
}

# MODULE...: sets `python` to an interpreter that has all modules. Without a GPU, CPU PyTorch is
# enough.
choose_python() {
  local candidates candidate kind version lacks for_cpu='' seen='' incomplete=''
  candidates=$(python_candidates) || exit 1
  while read -r candidate; do
    IFS='|' read -r kind version lacks < <("$candidate" -c "$describe_python" "$@" 2>/dev/null) ||
      { kind=none version='' lacks='a working interpreter'; }
    seen+=$'\n'"  $candidate: $version${lacks:+${version:+, }lacks $lacks}"
    if [ "$kind" = cuda ] && [ -z "$lacks" ]; then
      python=$candidate
      return
    elif [ "$kind" = cuda ]; then
      incomplete=${incomplete:-"$candidate -m pip install ${lacks//,/}"}
    elif [ "$kind" = cpu ] && [ -z "$lacks" ]; then
      for_cpu=${for_cpu:-$candidate}
    fi
  done <<<"$candidates"
  if [ -n "$incomplete" ]; then
    fail "a CUDA build of PyTorch is installed, but dependencies are missing. Run: $incomplete$seen"
  elif has_nvidia_gpu; then
    fail "found a GPU, but no Python with a CUDA build of PyTorch; set HORA_PYTHON$seen"
  elif [ -z "$for_cpu" ]; then
    fail "no Python has the dependencies of hora and its tests; set HORA_PYTHON, or" \
      "run make setup to install them into ${VENV:-.venv}$seen"
  fi
  python=$for_cpu
}

has_gpu() { "$python" -c 'import sys, torch; sys.exit(not torch.cuda.is_available())'; }

# Prints the architectures of this machine's GPUs, for example "90-real" for an H100 or H200.
own_architecture() {
  nvidia-smi --query-gpu=compute_cap --format=csv,noheader 2>/dev/null |
    sed -nE 's/^ *([0-9]+)\.([0-9]+) *$/\1\2-real/p' | sort -u | paste -sd ';' || true
}

# Builds incrementally. Returns 1 if the machine has no GPU and the CUDA plugin cannot be built
# (CMake prints the reason). Exits the script on any other error.
build_for_gpu() {
  local targets=(_core gpu_test pack_bench hora_cuda_plugin) known options=() wanted=AUTO
  local architectures=${HORA_CUDA_ARCHITECTURES:-$(own_architecture)}
  PATH=$PATH:$(dirname "$python") # for cmake and ninja installed by pip
  command -v cmake >/dev/null || fail "cmake (3.24 or newer) not found. Run: $python -m pip install cmake"
  command -v c++ >/dev/null || [ -n "${CXX:-}" ] || fail "no C++ compiler found (Debian: g++)"
  if [ ! -e build/gpu/CMakeCache.txt ] && command -v ninja >/dev/null; then options=(-G Ninja); fi
  if has_nvidia_gpu; then wanted=REQUIRED; fi
  cmake -S . -B build/gpu "${options[@]}" -DCMAKE_BUILD_TYPE=Release -DHORA_BUILD_PYTHON=ON \
    -DHORA_BUILD_TESTS=ON -DHORA_BUILD_BENCHMARKS=OFF -DPython_EXECUTABLE="$python" \
    -Dpybind11_DIR="$("$python" -m pybind11 --cmakedir)" -DHORA_CUDA="$wanted" \
    ${architectures:+-DHORA_CUDA_ARCHITECTURES="$architectures"} || exit 1
  known=$(cmake --build build/gpu --target help) || exit 1
  has_target() { grep -qE "^(\.\.\. )?$1(:|\$)" <<<"$known"; }
  if ! has_target gpu_test; then return 1; fi
  if has_target _torch_ops; then targets+=(_torch_ops); fi
  CMAKE_BUILD_PARALLEL_LEVEL=${CMAKE_BUILD_PARALLEL_LEVEL:-$(nproc)} \
    cmake --build build/gpu --target "${targets[@]}" || exit 1

  # Assemble the package in its installed layout.
  rm -rf build/gpu/python
  mkdir -p build/gpu/python
  cp -r python/hora build/gpu/python/ || exit 1
  cp build/gpu/csrc/hora/*.so build/gpu/plugins/*.so build/gpu/python/hora/ || exit 1
  export PYTHONPATH=$PWD/build/gpu/python${PYTHONPATH:+:$PYTHONPATH}
}

if [ "${BASH_SOURCE[0]}" = "$0" ]; then
  set -euo pipefail
  cd "$(dirname "$0")/.."
  choose_python "${gpu_build_needs[@]}" "${gpu_test_needs[@]}"
  if ! build_for_gpu; then
    echo "build-gpu: nothing to build: found neither nvcc (see cmake's output above) nor a GPU"
    exit 0
  fi
  echo "build-gpu: built into build/gpu with $python; next: make test-gpu, make bench-gpu"
fi
