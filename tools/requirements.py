#!/usr/bin/env python3
"""Prints the requirements in pyproject.toml for the given purposes, except PyTorch.

Usage: tools/requirements.py [build] [run] [test] [docs] [ecosystem]
"""

import re
import sys
from pathlib import Path

try:
    import tomllib
except ModuleNotFoundError:  # Python 3.10
    from pip._vendor import tomli as tomllib


def requirements(purposes: list[str]) -> list[str]:
    """Returns the requirements for `purposes`. PyTorch is omitted; it is installed separately."""
    path = Path(__file__).resolve().parent.parent / "pyproject.toml"
    settings = tomllib.loads(path.read_text(encoding="utf-8"))
    project = settings["project"]
    extras = project["optional-dependencies"]
    wanted = {
        "build": settings["build-system"]["requires"],
        "run": project["dependencies"],
        "test": extras["dev"],
        "docs": extras["docs"],
        "ecosystem": extras["ecosystem"],
    }
    lines = [line for purpose in purposes for line in wanted[purpose]]
    return [line for line in dict.fromkeys(lines) if not re.match(r"torch\b", line)]


if __name__ == "__main__":
    print(*requirements(sys.argv[1:]), sep="\n")
