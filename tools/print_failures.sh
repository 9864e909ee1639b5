#!/usr/bin/env bash
# Usage: print_failures.sh LOG
# Prints the tracebacks and the names of the failed tests in a log of pytest, and its summary line.
# If pytest was killed before it wrote them, prints the end of the log instead.
set -euo pipefail

if ! grep -aqE '^=+ .* in [0-9.]+s.* =+$' "$1"; then
  exec tail -n 200 "$1"
fi
awk '
  /^=+ (ERRORS|FAILURES) =+$/ { in_failures = 1 }
  /^=+ (warnings summary|short test summary info) =+$/ { in_failures = 0 }
  in_failures || /^(FAILED|ERROR|INTERNALERROR|!!!)/ || /^=+ .* in [0-9.]+s.* =+$/
' "$1"
