#!/usr/bin/env bash
# Creates the systems that docs/installation.md lists, installs the last commit on each as that page
# says, and runs tests/systems there. Prints one line per system; the logs are in build/systems.
# It needs root, debootstrap, uv, and micromamba, mamba or conda.
#
# Usage: tools/test_systems.sh [SYSTEM...]
#   conda          Python, compiler, libraries and PyTorch of conda-forge, installed without root
#   debian-gcc     Debian testing, with all plugins
#   debian-clang   the same with Clang
#   oldest         Python 3.10, g++ 11 and PyTorch 2.6; then the basic Python tests
#   uv             uv pip install from a git URL
#   wheel          a wheel of `make wheels` in a conda environment
#   newest-python  `make run` and the basic Python tests in a conda environment with the newest Python
#
# With SYSTEMS_FOLDER, the systems are kept in that folder, and a later run reuses their packages.
# CMAKE_ARGS reaches every build.
set -euo pipefail
cd "$(dirname "$0")/.."
. tools/conda.sh

ALL_SYSTEMS=(conda debian-gcc debian-clang oldest uv wheel newest-python)
CONDA_BUILD_PACKAGES=(pip fmt cpp-expected flatbuffers openssl)
TEST_PACKAGES=(pytest pytest-timeout scikit-learn)
checkout=$PWD
newest_torch=$(grep '^torch==' tools/torch_releases/newest/requirements.txt)
uv=$(type -P uv) base_python=$(realpath "$(type -P python3)")
as_user=() # the prefix of the commands that run without root

# FOLDER: checks out the last commit there, and enters the folder.
enter_clone() {
  rm -rf "$1"
  git clone --quiet --no-hardlinks "$checkout" "$1"
  cd "$1"
}

# PACKAGE...: creates and activates a conda environment.
activate_conda() {
  [ -x "$folder/env/bin/python" ] || "${as_user[@]}" "${conda_create[@]}" "$folder/env" "$@"
  export CONDA_PREFIX=$folder/env PATH=$folder/env/bin:$PATH
}

# PARTS COMMAND...: tests the installation of the Python that COMMAND starts. PARTS are the keys of
# `hora check --json` that must be built.
test_installation() {
  TEST_BUILT_PARTS=$1 "${@:2}" -m pytest -p no:cacheprovider -s tests/systems
}

system_conda() {
  enter_clone "$folder/hora"
  chown -R nobody "$folder"
  as_user=(setpriv --reuid nobody --regid "$(id -g nobody)" --clear-groups
    env HOME="$folder" MAMBA_ROOT_PREFIX="$folder/mamba")
  activate_conda "pytorch-cpu>=2.11" gxx openmpi "${CONDA_BUILD_PACKAGES[@]}" "${TEST_PACKAGES[@]}"
  "${as_user[@]}" pip install --verbose .
  test_installation "torch_operators plugin_cuda plugin_mpi_ompi" python
}

# COMMAND...: runs a command in the clone inside Debian testing. The mounts end with the command.
in_debian() {
  # ip netns needs the root to be a mount point.
  unshare --mount bash -euc 'mount --bind "$0" "$0"
    for each in dev proc sys; do mount --rbind "/$each" "$0/$each"; done
    exec chroot "$0" env --chdir=/hora --unset=TMPDIR "$@"' "$root" "$@"
}

# COMPILER: both compilers use one installation of Debian.
test_debian() {
  local root=$systems/debian version
  [ -x "$root/usr/bin/apt-get" ] || debootstrap --variant=minbase testing "$root" "" sid
  enter_clone "$root/hora"
  cp /etc/{hosts,resolv.conf} "$root/etc"
  install -m 755 <(printf '#!/bin/sh\nexit 101\n') "$root/usr/sbin/policy-rc.d" # starts no daemons
  in_debian DEBIAN_FRONTEND=noninteractive apt-get install --yes -qq --no-install-recommends \
    g++ git make python3-dev python3-venv clang ccache libgloo-dev libopenmpi-dev libmpich-dev \
    libssl-dev libfmt-dev libexpected-dev libflatbuffers-dev flatbuffers-compiler \
    openssh-server iproute2
  cp /etc/ssl/certs/ca-certificates.crt "$root/etc/ssl/certs" # trust what the host trusts
  in_debian python3 -m venv /venv
  version=$(in_debian python3 -c 'import sysconfig; print(sysconfig.get_python_version())')
  # The host's uv shares its copy of PyTorch's CUDA libraries between the systems.
  "$uv" pip install --quiet --python "$base_python" --python-version "$version" \
    --target "$root/venv/lib/python$version/site-packages" "$newest_torch" "${TEST_PACKAGES[@]}"
  in_debian CXX="$1" /venv/bin/pip install --verbose -Ccmake.define.HORA_WERROR=ON .
  test_installation "torch_operators plugin_cuda plugin_gloo plugin_mpi_ompi plugin_mpi_mpich" \
    in_debian /venv/bin/python
}

system_debian-gcc() { test_debian g++; }
system_debian-clang() { test_debian clang++; }

system_oldest() {
  enter_clone "$folder/hora"
  activate_conda python=3.10 gxx=11 pytorch-cpu=2.6 "${CONDA_BUILD_PACKAGES[@]}" "${TEST_PACKAGES[@]}"
  pip install --verbose .
  test_installation plugin_cuda python
  # The basic tests include the torch.distributed backend, which needs a newer PyTorch.
  python -m venv "$folder/venv"
  PATH=$folder/venv/bin:$PATH
  "$uv" pip install --quiet --python "$folder/venv/bin/python" --requirement tools/pins_torch.txt
  tools/setup_python.sh test "$folder/venv"
  pip install --verbose .
  tools/run_python_tests.sh basic
}

system_uv() {
  enter_clone "$folder/hora"
  "$uv" venv --python "$base_python" # not activated: uv finds .venv by itself
  "$uv" pip install --quiet "$newest_torch" "${TEST_PACKAGES[@]}"
  "$uv" pip install --verbose "git+file://$PWD"
  test_installation "torch_operators plugin_cuda" .venv/bin/python
}

system_wheel() {
  enter_clone "$folder/hora"
  make wheels PYTHON="$base_python" PYTHONS="$base_python"
  cat build/wheels/*.log
  activate_conda "python=$("$base_python" -c 'import sysconfig; print(sysconfig.get_python_version())')" pip
  "$uv" pip install --quiet --python "$CONDA_PREFIX" "$newest_torch" "${TEST_PACKAGES[@]}"
  pip uninstall --yes hora
  pip install dist/*.whl
  test_installation "torch_operators plugin_cuda" python
}

system_newest-python() {
  enter_clone "$folder/hora"
  activate_conda "python=$NEWEST_PYTHON"
  use_compiler_of "$checkout"
  make run
  .venv/bin/python --version | grep -F "Python $NEWEST_PYTHON."
  cat build/release.log
  # This system has the compiler of CI, so it does not repeat the C++ tests.
  make install
  PATH=$PWD/.venv/bin:$PATH tools/run_python_tests.sh basic
  test_installation "torch_operators plugin_cuda" .venv/bin/python
}

# SYSTEM: tests one system, and prints the result. Sets `status` if the system fails.
run_system() {
  local folder=$systems/$1 log=$checkout/build/systems/$1.log start=$SECONDS result=passed
  local compiler versions
  mkdir -p "$folder"
  set +e # as the condition of an `if`, the subshell would ignore `set -e`
  (set -e && "system_$1") >"$log" 2>&1 </dev/null
  if [ $? != 0 ]; then result="FAILED (see $log)" status=1; fi
  set -e
  compiler=$(sed -n '/The CXX compiler identification is /{s/.* is //p;q}' "$log")
  versions=$(sed -n 's/.*tested system: //p' "$log")
  echo "test_systems: $1: $result in $((SECONDS - start)) s: $compiler, $versions"
}

if [ $# = 0 ]; then set -- "${ALL_SYSTEMS[@]}"; fi
for system; do
  if ! declare -F "system_$system" >/dev/null; then
    echo "test_systems: unknown system '$system'. Choose from: ${ALL_SYSTEMS[*]}" >&2
    exit 2
  fi
done
if [ "$(id -u)" != 0 ]; then
  echo "test_systems: debootstrap and the emulated hosts need root. Run this as root" >&2
  exit 2
fi
systems=$(realpath -m "${SYSTEMS_FOLDER:-$(mktemp -d)}")
if [ -z "${SYSTEMS_FOLDER:-}" ]; then trap 'rm -rf --one-file-system "$systems"' EXIT; fi
mkdir -p "$systems" build/systems
chmod a+x "$systems"
# No system may see the developer's environment.
unset VIRTUAL_ENV CONDA_PREFIX PYTHONPATH PYTHONDONTWRITEBYTECODE
unset MAKEFLAGS PYTHON TORCH VENV HORA_SETUP_ALL TEST_INSTALLED
PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
status=0
for system; do run_system "$system"; done
exit "$status"
