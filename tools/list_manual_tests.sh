#!/usr/bin/env bash
# Prints the test files that read the manual: those that import support.package.manual or the
# benchmarks' pages, or that name a page.
#
# Usage: tools/list_manual_tests.sh FOLDER...   (in the root of the repository)
set -euo pipefail
grep -rlE --include='test_*.py' 'package(\.| import .*)manual|benchmarks\.goals|\.md"|"docs[/"]' "$@" | sort
