#!/usr/bin/env bash
# Builds a self-contained wheel for each Python into dist/, and tests each wheel in a new
# environment without a compiler. The core is compiled once, in build/wheels-core.
#
# Usage: tools/make_wheels.sh MACHINE VENV TORCH [PYTHON...]
#
# MACHINE is x86_64 or aarch64; cross builds use cmake/aarch64.cmake. PYTHON defaults to all
# installed versions from 3.10 to 3.15. The torch.compile operators are built with the PyTorch in
# VENV. The wheel for VENV's Python is tested by training with TORCH; the others are tested without
# PyTorch, which is a large download. A native wheel includes the CUDA plugin, unless
# HORA_CUDA=OFF.
set -euo pipefail

fail() {
  echo "wheels: $*" >&2
  exit 1
}

# NAME: prints the first such Python in PATH or pyenv that has ensurepip and Python.h.
find_python() {
  local candidate
  while read -r candidate; do
    if "$candidate" - 2>/dev/null <<'PY'; then
import ensurepip, pathlib, sys, sysconfig
headers = pathlib.Path(sysconfig.get_path("include"))
sys.exit(sys.version_info < (3, 10) or not (headers / "Python.h").exists())
PY
      echo "$candidate"
      return
    fi
  done < <(type -aP "$1"; compgen -G "${PYENV_ROOT:-$HOME/.pyenv}/versions/*/bin/$1")
  return 1
}

# NAME...: prints a Python for each name or, without names, for each installed version.
find_pythons() {
  local name missing=()
  if [ $# -gt 0 ]; then
    for name in "$@"; do
      find_python "$name" || fail "$name not found (need 3.10 or newer, with Python.h and ensurepip)"
    done
    return
  fi
  for name in python3.{10..15}; do find_python "$name" || missing+=("$name"); done
  [ ${#missing[@]} = 0 ] || echo "wheels: skipped, not installed or without Python.h: ${missing[*]}" >&2
}

is_foreign() { [ "$machine" != "$(uname -m)" ]; }

version_of() { "$1" -c 'import sys; print("%d.%d" % sys.version_info[:2])'; }

# ENVIRONMENT ARGUMENT...: runs pip install in a virtual environment.
install() {
  "$1/bin/python" -m pip --disable-pip-version-check install --quiet --no-compile \
    --constraint tools/pins.txt "${@:2}"
}

# PYTHON VERSION: builds a self-contained wheel in $work/VERSION.
build_wheel() {
  local folder=$work/$2 log=$work/$2.log environment=$work/$2/build requirements define
  local defines=(HORA_PLUGINS=CUDA HORA_SELF_CONTAINED=ON) settings=() variables=()
  rm -rf "$folder"/*.whl "$folder/plain"
  [ -x "$environment/bin/python" ] || "$1" -m venv "$environment"
  mapfile -t requirements < <("$environment/bin/python" tools/requirements.py build
    is_foreign || "$environment/bin/python" cmake/build_backend.py --requirements)
  install "$environment" "${requirements[@]}" auditwheel==6.8.2 patchelf==0.17.2.4
  if is_foreign; then
    defines+=(HORA_TORCH_OPS=OFF HORA_CUDA=OFF) # these need the target's PyTorch and CUDA runtime
    variables=(CMAKE_TOOLCHAIN_FILE="$PWD/cmake/$machine.cmake" _PYTHON_HOST_PLATFORM="linux-$machine"
      SETUPTOOLS_EXT_SUFFIX=".cpython-${2/./}-$machine-linux-gnu.so")
  else
    defines+=(HORA_CUDA="${HORA_CUDA:-AUTO}")
    defines+=(HORA_TORCH_DIRECTORY="$("$venv/bin/python" -c 'import torch; print(*torch.__path__)')")
  fi
  for define in "${defines[@]}"; do settings+=("--config-settings=cmake.define.$define"); done
  if ! env "${variables[@]}" "$environment/bin/python" -m pip wheel --verbose --no-build-isolation \
    --no-deps --wheel-dir "$folder/plain" --config-settings=build-dir="$work-core" "${settings[@]}" \
    . >"$log" 2>&1; then
    grep -E -A5 'error|Error' "$log" | head -n 60 >&2 || true
    fail "Python $2: build failed; the full output is in $log"
  fi
  find "$work-core/omitted" -type f -printf 'wheels: %f: ' -exec cat {} \;
  # PyTorch's libraries are already loaded when hora's are, so they are not bundled.
  PATH=$PWD/$environment/bin:$PATH auditwheel repair --exclude 'libtorch*' --exclude 'libc10*' \
    --wheel-dir "$folder" "$folder"/plain/*.whl >>"$log" 2>&1 || fail "auditwheel failed; see the end of $log"
}

allreduce_script='
from support.jobs import bare as hvd
hvd.init()
assert hvd.allreduce_(hvd.ones(1000), "ones").tolist() == [2.0] * 1000
if hvd.rank() == 0:
    print("allreduce of 1000 values on 2 ranks: OK")'

# Without a GPU, the plugin must load and report that. Without the plugin, the error must give the
# build's reason, which is the argument.
no_gpu_script='
import sys
import hora
from hora import _core
from hora.errors import ResourceError
hora.init()
try:
    _core.choose_device(0)
except ResourceError as error:
    assert (sys.argv[1] or "(CUDA ") in str(error), error
    print("without a GPU:", error)
else:
    sys.exit("a GPU was selected although none is visible")'

# ENVIRONMENT: checks the CUDA plugin of the installed wheel, with no GPU visible.
try_without_gpu() {
  local reason libraries
  reason=$(cat "$work-core/omitted/hora_cuda_omitted.txt" 2>/dev/null || true)
  if [ -z "$reason" ]; then
    libraries=$(readelf --dynamic "$1"/lib/python*/site-packages/hora/hora_cuda.so | grep NEEDED)
    ! grep -E 'libcu|libnv|libnccl' <<<"$libraries" || fail "the CUDA plugin needs CUDA libraries"
  fi
  CUDA_VISIBLE_DEVICES="" "$1/bin/python" -c "$no_gpu_script" "$reason"
}

# PYTHON VERSION WHEEL: installs the wheel and binary dependencies only, and runs 2 ranks.
try_wheel() {
  local environment=$work/$2/trial requirements
  rm -rf "$environment"
  "$1" -m venv "$environment"
  mapfile -t requirements < <("$1" tools/requirements.py run)
  if is_foreign; then
    try_under_qemu "$environment" "$2" "$3" "${requirements[@]}"
  elif [ "$2" = "$(version_of "$venv/bin/python")" ]; then
    install "$environment" --only-binary :all: "$torch" "$3[examples]"
    OMP_NUM_THREADS=1 PATH=$PWD/$environment/bin horarun -np 2 python examples/02_digits_mlp.py
  else
    install "$environment" --only-binary :all: "${requirements[@]}"
    install "$environment" --no-deps "$3"
    PATH=$PWD/$environment/bin PYTHONPATH=tests/python horarun -np 2 python -c "$allreduce_script"
  fi
  is_foreign || try_without_gpu "$environment"
  rm -rf "$environment"
}

# ENVIRONMENT VERSION WHEEL REQUIREMENT...: tests the wheel with Debian's Python of that version.
try_under_qemu() {
  local root=$PWD/build/$machine/root packages=$1/packages platforms=()
  local python=(qemu-"$machine"-static -L "$root" "$root/usr/bin/python$2") tag
  if [ ! -x "${python[-1]}" ]; then
    echo "wheels: not tested: Debian has no Python $2 for $machine"
    return
  fi
  for tag in 17 28 34; do platforms+=(--platform "manylinux_2_${tag}_$machine"); done
  platforms+=(--python-version "$2" --only-binary :all: --target "$packages")
  install "$1" "${platforms[@]}" "${@:4}"
  install "$1" "${platforms[@]}" --no-deps "$3"
  PYTHONPATH=python "$venv/bin/python" -m hora.launch -np 2 \
    -x PYTHONPATH="$packages:tests/python" "${python[@]}" -c "$allreduce_script"
}

if [ "${BASH_SOURCE[0]}" = "$0" ]; then
  cd "$(dirname "$0")/.."
  machine=$1 venv=$2 torch=$3 work=build/wheels
  if is_foreign; then work+=/$machine; fi
  pythons=$(find_pythons "${@:4}")
  mkdir -p "$work" dist
  for python in $pythons; do
    version=$(version_of "$python")
    echo "wheels: Python $version"
    SECONDS=0
    build_wheel "$python" "$version"
    for wheel in "$work/$version"/*.whl; do
      echo "wheels: $(basename "$wheel"), $(du -k "$wheel" | cut -f1) KiB, after $SECONDS s"
      try_wheel "$python" "$version" "$wheel"
      mv "$wheel" dist/
    done
  done
fi
