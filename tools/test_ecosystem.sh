#!/usr/bin/env bash
# Runs the integration tests with the third-party frameworks of tools/pins_ecosystem.txt. The
# frameworks are installed in a separate environment that can import the packages of VENV.
#
# Usage: tools/test_ecosystem.sh VENV
set -euo pipefail
cd "$(dirname "$0")/.."

python=$1/bin/python own=$1/ecosystem
pins=tools/pins_ecosystem.txt
if ! cmp --quiet "$pins" "$own/pins.txt"; then
  echo "test_ecosystem: installing trainers into $own"
  "$python" -m venv --clear "$own"
  packages='import sysconfig; print(sysconfig.get_path("purelib"))'
  "$python" -c "$packages" >"$("$own/bin/python" -c "$packages")/hora.pth"
  "$own/bin/python" -m pip --disable-pip-version-check install --quiet --no-compile --no-deps \
    --use-pep517 --requirement "$pins"
  cp "$pins" "$own/pins.txt"
fi

export OMP_NUM_THREADS=1
"$own/bin/python" -m pytest -p no:cacheprovider -v --durations=0 tests/python/ecosystem
