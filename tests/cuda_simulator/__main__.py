"""Runs a command in a new simulation, and fails if one of its processes has broken a rule.

The script ``run`` prepares the environment for this module.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from collections import Counter
from pathlib import Path

from cuda_simulator import launch_order


def main(command: list[str]) -> int:
    with tempfile.TemporaryDirectory(prefix="cuda-simulator-", ignore_cleanup_errors=True) as name:
        status = subprocess.call(command, env=os.environ | {"CUDA_SIMULATOR_DIRECTORY": name})
        files = sorted(Path(name).glob("violations.*"))
        violations = Counter(line for file in files for line in file.read_text().splitlines())
        if cycle := launch_order.find_violation(Path(name)):
            violations[cycle] = 1
    for line, count in violations.items():
        times = f" ({count} times)" if count > 1 else ""
        print(f"CUDA simulator: {line}{times}", file=sys.stderr)
    return 1 if violations else status


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
