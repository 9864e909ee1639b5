#!/usr/bin/env bash
# Installs the missing Debian packages if run as root with apt-get, then checks for a C++20
# compiler, git and make. CMake fetches the libraries that are still missing.
#
# Usage: [HORA_SETUP_ALL=1] [HORA_SETUP_FUZZ=1] [HORA_SETUP_ARM=1] [HORA_SETUP_SYSTEMS=1]
#   tools/setup_system.sh run|test PYTHON
set -euo pipefail

purpose=$1 python=$2
wanted=(g++ cmake ninja-build libfmt-dev libexpected-dev libflatbuffers-dev flatbuffers-compiler
  libssl-dev)
if [ "$purpose" = test ]; then wanted+=(libgtest-dev libbenchmark-dev); fi
# For the multi-host tests on one machine, which are skipped without these packages. Opt-in, because
# openssh-server also starts a login daemon.
if [ -n "${HORA_SETUP_ALL:-}${HORA_SETUP_SYSTEMS:-}" ]; then
  wanted+=(openssh-server openssh-client iproute2 nftables strace)
fi
if [ -n "${HORA_SETUP_SYSTEMS:-}" ]; then wanted+=(debootstrap); fi
# For Spark (make test-ecosystem-ci).
if [ -n "${HORA_SETUP_ALL:-}" ] && ! command -v java >/dev/null; then wanted+=(default-jre-headless); fi
# For pyright (make lint), which otherwise downloads its own Node.js.
if [ -n "${HORA_SETUP_ALL:-}" ] && ! command -v node >/dev/null; then wanted+=(nodejs); fi
# Optional packages. A plugin is built only if its library is installed.
# ccache is part of each compile command, so installing it after `make run` would rebuild the core.
optional=(ccache)
if [ "$purpose" = test ]; then
  optional+=(libgloo-dev libopenmpi-dev openmpi-bin libmpich-dev mpich)
fi
# For the Slurm tests, which start the daemons themselves. Opt-in, because these install daemons
# too.
if [ -n "${HORA_SETUP_ALL:-}" ]; then optional+=(slurmctld slurmd slurm-client munge); fi
# For the fuzz targets (make fuzz), make check-locks and faster sanitizer builds.
if [ -n "${HORA_SETUP_ALL:-}${HORA_SETUP_FUZZ:-}" ]; then
  optional+=(clang-16 libclang-rt-16-dev)
fi
# For cross-compiling and running aarch64 code (make test-arm).
if [ -n "${HORA_SETUP_ARM:-}" ]; then optional+=(g++-aarch64-linux-gnu qemu-user-static); fi
# Debian packages the venv module and the headers of its Python separately.
"$python" -c 'import ensurepip' 2>/dev/null || wanted+=(python3-venv)
"$python" - <<'PY' 2>/dev/null || wanted+=(python3-dev)
import pathlib, sysconfig
assert (pathlib.Path(sysconfig.get_path("include")) / "Python.h").exists()
PY

# PACKAGE...: prints the packages that are not installed.
missing() {
  local package status
  for package in "$@"; do
    status=$(dpkg-query -W -f '${db:Status-Status}' "$package" 2>/dev/null || true)
    [ "$status" = installed ] || echo "$package"
  done
}

# Skips packages that this release lacks; CMake fetches those libraries or builds without them.
install_available() {
  local package available=()
  for package in "$@"; do
    if apt-cache show "$package" >/dev/null 2>&1; then available+=("$package"); fi
  done
  [ ${#available[@]} = 0 ] || apt-get install -y -qq --no-install-recommends "${available[@]}" >/dev/null
}

if command -v apt-get >/dev/null && [ "$(id -u)" = 0 ]; then
  mapfile -t needed < <(missing "${wanted[@]}")
  mapfile -t nice < <(missing "${optional[@]}")
  if [ ${#needed[@]} -gt 0 ] || [ ${#nice[@]} -gt 0 ]; then
    echo "setup: apt-get install" "${needed[@]}" "${nice[@]}"
    export DEBIAN_FRONTEND=noninteractive
    if [ ${#needed[@]} -gt 0 ]; then apt-get update -qq; else apt-get update -qq || true; fi
    install_available "${needed[@]}"
    install_available "${nice[@]}" || echo "setup: continuing without ${nice[*]}"
  fi
fi

read -ra compiler <<<"${CXX:-c++}"
for tool in "${compiler[0]}" git make; do
  if ! command -v "$tool" >/dev/null; then
    echo "setup: $tool is missing; install a C++20 compiler, git and make" \
      "(Debian: apt-get install g++ git make)" >&2
    exit 1
  fi
done
if ! "${compiler[@]}" -std=c++20 -fsyntax-only -x c++ - <<<'#include <span>' 2>/dev/null; then
  echo "setup: $("${compiler[@]}" --version | head -n 1) does not compile C++20; g++ 11 or newer does" >&2
  exit 1
fi
