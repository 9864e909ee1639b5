#!/usr/bin/env bash
# Creates the virtual environment build/conda/venv, with conda-forge's newest Python, the newest
# PyTorch, the test tools and hora. With ccache, only the Python bindings are compiled again.
#
# Usage: tools/install_conda_python.sh [NAME=VALUE...]   (NAME is a CMake option)
set -euo pipefail
cd "$(dirname "$0")/.."
. tools/conda.sh

folder=$PWD/build/conda
python=$folder/python/bin/python$NEWEST_PYTHON
if [ ! -x "$python" ]; then
  echo "install_conda_python: installing Python $NEWEST_PYTHON into build/conda"
  rm -rf "$folder"
  "${conda_create[@]}" "$folder/python" "python=$NEWEST_PYTHON"
fi
"$python" -m venv "$folder/venv"
uv pip install --quiet --python "$folder/venv/bin/python" \
  --requirement tools/torch_releases/newest/requirements.txt
tools/setup_python.sh test "$folder/venv"
use_compiler_of .
BUILD_FOLDER=build/conda-core tools/install.sh "$folder/venv/bin/python" "$@" HORA_BUILD_TESTS=OFF
