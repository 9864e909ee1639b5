#!/usr/bin/env bash
# Builds the source archive of the last commit, and the wheels from that archive. Checks them with
# twine and auditwheel, installs each in a new environment, and runs the README's commands there.
# Only if all of that succeeds, the files appear in dist/VERSION. The script uploads nothing.
#
# Usage: tools/make_release.sh VENV TORCH [PYTHON...]   (see tools/make_wheels.sh)
#
# The wheels must include the CUDA plugin, unless HORA_CUDA=OFF.
set -euo pipefail
cd "$(dirname "$0")/.."
. tools/make_wheels.sh

fail() {
  echo "release: $*" >&2
  exit 1
}

# PYTHON PACKAGE [PIP_OPTION...]: installs PyTorch and the package, and runs the README's commands.
try_package() {
  local environment=$staging/trial
  echo "release: installing $(basename "$2")"
  "$1" -m venv --clear "$environment"
  install "$environment" "$torch"
  install "$environment" "${@:3}" "$2"
  [ "$("$environment/bin/hora" --version)" = "hora $release" ] || fail "$2 has another version"
  "$environment/bin/python" tests/release/readme_commands.py
}

# WHEEL VERSION: checks that the wheel needs no more of the system than its name says.
audit() {
  local report tag
  report=$("$work/$2/build/bin/auditwheel" show "$1")
  tag=$(grep -oE -m 1 '"manylinux_[0-9a-z_]+"' <<<"$report" | tr -d '"') || tag=none
  [[ $1 == *"$tag"* ]] || fail "auditwheel does not confirm the platform of $1:"$'\n'"$report"
}

checkout=$PWD venv=$(realpath "$1") torch=$2 machine=$(uname -m) work=build/wheels
staging=$PWD/build/staging
release=$(sed -n 's/^__version__ = "\(.*\)"/\1/p' python/hora/version.py)
[ "${HORA_CUDA:-}" = OFF ] || HORA_CUDA=REQUIRED
grep -qF "## $release (" CHANGELOG.md || fail "CHANGELOG.md has no heading '## $release (DATE)'. Add it"
git diff --quiet HEAD || fail "the checkout has uncommitted changes. Commit them first"
"$venv/bin/python" tools/public_api.py check || fail "the record of the public API is stale"
pythons=$(find_pythons "${@:3}")

rm -rf "$staging" "dist/$release"
mkdir -p "$staging"/{commit,packages} dist
git archive HEAD | tar -x -C "$staging/commit"
"$venv/bin/python" -m venv "$staging/tools"
install "$staging/tools" build twine
"$staging/tools/bin/python" -m build --sdist --outdir "$staging/packages" "$staging/commit" \
  >"$staging/sdist.log" 2>&1 || fail "the source archive failed; see $staging/sdist.log"
archive=$staging/packages/hora-$release.tar.gz
tar -xf "$archive" -C "$staging"

cd "$staging/hora-$release"
for python in $pythons; do
  version=$(version_of "$python")
  echo "release: building the wheel for Python $version"
  mkdir -p "$work"
  build_wheel "$python" "$version"
  for wheel in "$work/$version"/*.whl; do
    audit "$wheel" "$version"
    try_package "$python" "$wheel" --only-binary :all:
    try_without_gpu "$staging/trial"
    mv "$wheel" "$staging/packages"
  done
done
"$staging/tools/bin/twine" check --strict "$staging/packages"/*
try_package "$venv/bin/python" "$archive" --no-cache-dir

cd "$checkout"
mv "$staging/packages" "dist/$release"
rm -rf "$staging"
echo "release: ready, and not uploaded:"
sha256sum "dist/$release"/*
echo "release: tag this commit with: git tag -a v$release -m 'hora $release'"
