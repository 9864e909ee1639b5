#!/usr/bin/env bash
# Unpacks Debian's arm64 packages and their dependencies into build/aarch64/root, the sysroot for
# cmake/aarch64.cmake and qemu. Runs only once, and does not change the system's packages.
#
# Usage: tools/gather_arm_packages.sh
set -euo pipefail
cd "$(dirname "$0")/.."

packages=(libgtest-dev libfmt-dev libexpected-dev libflatbuffers-dev libssl-dev python3)
root=build/aarch64/root
if [ -e "$root/complete" ]; then exit 0; fi
downloads=$(mktemp -d)
trap 'rm -rf "$downloads"' EXIT
mkdir "$downloads/state"
get() {
  apt-get -qq -o APT::Architecture=arm64 -o APT::Architectures=arm64 -o APT::Sandbox::User=root \
    -o Dir::State="$downloads/state" -o Dir::State::status=/dev/null \
    -o Dir::Cache="$downloads" -o Dir::Cache::archives=. "$@"
}
get update
get install --yes --download-only --no-install-recommends "${packages[@]}"
mkdir -p "$root"
for package in "$downloads"/*.deb; do dpkg-deb -x "$package" "$root"; done
# Merge the architecture-specific headers, because the compiler searches only one folder.
cp -r "$root/usr/include/aarch64-linux-gnu/." "$root/usr/include/"
touch "$root/complete"
