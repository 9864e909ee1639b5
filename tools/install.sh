#!/usr/bin/env bash
# Builds hora in build/release and installs it like `pip install .`, showing the build progress.
# The tests are later built in the same folder, so that nothing is compiled twice.
#
# With --editable, the environment imports hora from python/, and the compiled files are copied
# there. scikit-build-core's own editable build would keep them in another folder than the Python
# files, but hora.cmake_prefix_path and the tests expect the layout of a wheel.
#
# Usage: tools/install.sh [--editable] PYTHON [NAME=VALUE...]   (NAME is a CMake option)
# BUILD_FOLDER selects another folder than build/release.
set -euo pipefail
cd "$(dirname "$0")/.."

install=install_regular
if [ "$1" = --editable ]; then
  install=install_editable
  shift
fi
python=$1
shift
folder=${BUILD_FOLDER:-build/release}
log=$folder.log
mkdir -p build
settings=(--config-settings=build-dir="$folder")
for define in "$@"; do settings+=("--config-settings=cmake.define.$define"); done

# COMMAND ARGUMENT...: runs a command of pip on hora alone.
pip() { "$python" -m pip "$1" --verbose --no-build-isolation --no-deps "${@:2}"; }

install_regular() { pip install --force-reinstall "${settings[@]}" .; }

install_editable() {
  pip wheel --wheel-dir build/develop "${settings[@]}" . &&
    cmake --install "$folder" --component python --prefix "$PWD/python" &&
    pip install --force-reinstall --config-settings=wheel.cmake=false \
      --config-settings=editable.mode=inplace --editable . &&
    remove_import_hook
}

# The import hook of scikit-build-core takes precedence over PYTHONPATH, through which some tests
# select a copy of hora. The same .pth file also adds python/ to sys.path, which is sufficient.
remove_import_hook() {
  local packages
  packages=$("$python" -c 'import sysconfig; print(sysconfig.get_path("purelib"))')
  sed -i '/^import /d' "$packages/_editable_skbc_hora.pth"
}

if ! "$install" 2>&1 | tee "$log" | "$python" tools/show_progress.py; then
  grep -E -A5 'error|Error' "$log" | head -n 60 >&2 || true
  echo "install: failed; the full output is in $log" >&2
  exit 1
fi
