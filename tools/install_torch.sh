#!/usr/bin/env bash
# Creates the virtual environment build/torch/RELEASE with the packages that
# tools/torch_releases/RELEASE/requirements.txt lists. It imports hora and the test tools from the
# environment of the `python` on PATH. Put build/torch/RELEASE/bin first on PATH to use it, also for
# the ranks that horarun, torchrun and ssh start. build/torch/RELEASE/packages links to its
# site-packages.
#
# The script installs again only after the list or the base environment has changed. Concurrent
# calls wait for each other.
#
# Usage: tools/install_torch.sh newest|oldest|oldest_api
set -euo pipefail
cd "$(dirname "$0")/.."

requirements=tools/torch_releases/${1:-}/requirements.txt
if [ ! -f "$requirements" ]; then
  echo "usage: $0 newest|oldest|oldest_api" >&2
  exit 2
fi
venv=$PWD/build/torch/$1
site_packages() { "$1" -c 'import sysconfig; print(sysconfig.get_path("purelib"))'; }
base_packages=$(site_packages python)
if [[ $base_packages == "$PWD"/build/torch/* ]]; then
  echo "install_torch: the python on PATH is $(command -v python). Put hora's environment first" >&2
  exit 2
fi

mkdir -p "$venv"
ln -sfn "$(python -c 'import sys; print(sys.prefix)')/mpi" "$venv/mpi" # see tools/setup_python.sh
exec 9>"$venv.lock"
flock 9
state=$(echo "$base_packages" && cat "$requirements")
if [ "$state" = "$(cat "$venv/state" 2>/dev/null)" ]; then exit 0; fi

echo "install_torch: installing $(grep '^torch' "$requirements") into build/torch/$1"
rm -f "$venv/state" "$venv/packages/base.pth" # uv must not count the base packages as installed
rm -f "$venv"/bin/python*                   # venv would keep the links to another interpreter
python -m venv --without-pip "$venv"
packages=$(site_packages "$venv/bin/python")
ln -sfn "$packages" "$venv/packages"
# uv's cache shares the CUDA libraries between the environments.
python -m uv pip install --quiet --python "$venv/bin/python" --requirement "$requirements"
echo "import site; site.addsitedir('$base_packages')" >"$packages/base.pth"

# The commands of the base environment name its interpreter, which would import its PyTorch.
for command in horarun=hora.launch.cli:main hora=hora.cli:main pytest=pytest:console_main \
  accelerate=accelerate.commands.accelerate_cli:main; do
  IFS='=:' read -r name module function <<<"$command"
  printf '#!%s\nimport sys\nfrom %s import %s\nif __name__ == "__main__":\n    sys.exit(%s())\n' \
    "$venv/bin/python" "$module" "$function" "$function" >"$venv/bin/$name"
  chmod +x "$venv/bin/$name"
done

# uv writes no bytecode. One import compiles only the modules that are used. It does not load
# hora, which `make install` may be replacing.
env -u PYTHONDONTWRITEBYTECODE TORCH_DEVICE_BACKEND_AUTOLOAD=0 "$venv/bin/python" -c \
  'import torch._dynamo, torch.distributed.fsdp'
echo "$state" >"$venv/state"
