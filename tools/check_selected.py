#!/usr/bin/env python3
"""Checks with `pytest --collect-only` that some stage of CI selects a test of each test file.

Usage: tools/check_selected.py   (in the root of the repository, after `make install`)
"""

import re
import subprocess
import sys
from pathlib import Path

# The folders and files that the stages pass to pytest, with the markers of the tests that no stage
# selects there. Update this table when a stage changes its selection.
OMITTED_MARKERS = {
    "tests/python/unit": ["full", "slow"],  # test-package, test-newest-ci
    "tests/python/launch": [],  # test-core, test-package, test-newest-ci, test-slow
    "tests/python/parallel": [],
    "tests/python/integration": [],
    "tests/chaos": [],
    "tests/python/ecosystem": ["slow"],  # test-ecosystem
    "tests/python/ecosystem/test_kubernetes_cluster.py": [],  # test-slow
    "tests/gpu": ["slow"],  # test-cuda-ci, test-cuda-rest
    "tests/cuda_simulator": ["slow"],
    "tests/systems": ["slow"],  # test-systems
}


def is_plainly_selected(file: Path, omitted: list[str]) -> bool:
    """Returns whether the file defines a test and uses no omitted marker.

    Such a file need not be collected. Importing all test files would take more than a minute.
    """
    text = file.read_text()
    return "\ndef test_" in text and not any(f"mark.{marker}" in text for marker in omitted)


def collect(files: set[Path], omitted: list[str]) -> set[Path]:
    """Returns the files of which pytest selects a test.

    A file that skips itself or cannot be imported counts as selected, because it may need the
    environment of its stage. That stage fails if the file cannot be imported there.
    """
    command = [sys.executable, "-m", "pytest", "-p", "no:cacheprovider", "--collect-only", "-qq"]
    command += ["-rsE", "--tb=no", "--disable-warnings", *([] if "slow" in omitted else ["--slow"])]
    command += [f"--tier={tier}" for tier in ("basic", "extended", "full") if tier not in omitted]
    done = subprocess.run([*command, *files], stdout=subprocess.PIPE, text=True, check=False)
    names = re.findall(r"(?m)^(?:SKIPPED \[\d+\] |ERROR )?(tests/\S+?\.py)\b", done.stdout)
    return set(map(Path, names))


def main() -> int:
    """Prints the files that no stage selects, and returns the exit status."""
    unselected = set(Path("tests").rglob("test_*.py"))
    for path, omitted in OMITTED_MARKERS.items():
        files = {file for file in unselected if file.is_relative_to(path)}
        unselected -= {file for file in files if is_plainly_selected(file, omitted)}
        if remaining := files & unselected:
            unselected -= collect(remaining, omitted)
    for file in sorted(unselected):
        message = f"no stage selects a test of {file}. Change its folder or its tier"
        print(f"check_selected: {message}", file=sys.stderr)
    return 1 if unselected else 0


if __name__ == "__main__":
    sys.exit(main())
