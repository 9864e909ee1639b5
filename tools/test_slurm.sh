#!/usr/bin/env bash
# Runs the tests of Slurm jobs on the Slurm of newer Debian releases. `make test-slow` runs them on
# the host's Slurm. It needs root, debootstrap, overlayfs, and a Debian host that is not newer.
#
# Usage: [SUITES="trixie sid"] tools/test_slurm.sh PYTHON [PYTEST_ARGUMENT...]
#   trixie   Debian 13, with Slurm 24.11
#   sid      Debian unstable, with the newest Slurm (26.05 or later)
#
# With SYSTEMS_FOLDER, the systems are kept in that folder, and a later run reuses their packages.
set -euo pipefail
cd "$(dirname "$0")/.."

read -ra suites <<<"${SUITES:-trixie sid}"
python=${1:?Usage: tools/test_slurm.sh PYTHON [PYTEST_ARGUMENT...]}
shift

# SUITE ROOT: installs that release of Debian and its Slurm into the folder ROOT.
install_slurm() {
  [ -x "$2/usr/bin/apt-get" ] || debootstrap --variant=minbase "$1" "$2" "" sid
  cp /etc/{hosts,resolv.conf} "$2/etc"
  install -m 755 <(printf '#!/bin/sh\nexit 101\n') "$2/usr/sbin/policy-rc.d" # starts no daemons
  # shellcheck disable=SC2016  # the inner shell expands these
  unshare --mount bash -euc 'for each in dev proc; do mount --rbind "/$each" "$0/$each"; done
    exec chroot "$0" env --unset=TMPDIR DEBIAN_FRONTEND=noninteractive \
      apt-get install --yes -qq --no-install-recommends slurmctld slurmd slurm-client munge' "$2"
}

# ROOT COMMAND...: runs a command for which the /usr of ROOT covers that of the host. The command
# thus finds the newer Slurm and its libraries, and still the host's Python and hora. The host's
# plugins are hidden, because Slurm would try to load them. The mounts and the daemons end with
# the command, even after a timeout. bash remains as process 1, which must reap the orphans.
with_slurm_of() {
  # shellcheck disable=SC2016  # the inner shell expands these
  unshare --pid --kill-child --mount-proc bash -euc '
    mount -t overlay -o "lowerdir=$0/usr:/usr" overlay /usr
    for plugins in "$0"/usr/lib/*/slurm-wlm; do mount --bind "$plugins" "${plugins#"$0"}"; done
    "$@" || exit' "$@"
}

if [ "$(id -u)" != 0 ]; then
  echo "test_slurm: debootstrap and Slurm's daemons need root. Run this as root" >&2
  exit 2
fi
systems=$(realpath -m "${SYSTEMS_FOLDER:-$(mktemp -d)}")
if [ -z "${SYSTEMS_FOLDER:-}" ]; then trap 'rm -rf --one-file-system "$systems"' EXIT; fi
mkdir -p "$systems"
export OMP_NUM_THREADS=1 TEST_INSTALLED=setup # a test that finds no Slurm must fail
status=0
for suite in "${suites[@]}"; do
  root=$systems/slurm-$suite result=passed
  install_slurm "$suite" "$root" >/dev/null
  with_slurm_of "$root" "$python" -m pytest -q -p no:cacheprovider \
    tests/python/integration/rendezvous/test_slurm.py "$@" || result=FAILED status=1
  echo "test_slurm: $suite: $result: $(with_slurm_of "$root" /usr/sbin/slurmd -V)"
done
exit "$status"
