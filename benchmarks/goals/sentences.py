"""The data of the fine-tuning benchmarks, which needs no download.

A model learns from which package of Python's standard library a line of documentation comes.
"""

from __future__ import annotations

import ast
import random
import sysconfig
from collections.abc import Iterator
from pathlib import Path

PACKAGES = ("asyncio", "email", "logging", "unittest")


def _documentation_lines(package: str) -> Iterator[str]:
    for path in sorted((Path(sysconfig.get_path("stdlib")) / package).glob("*.py")):
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            if isinstance(node, (ast.ClassDef, ast.FunctionDef)):
                lines = (ast.get_docstring(node) or "").splitlines()
                yield from (line.strip() for line in lines if len(line.split()) >= 6)


def labeled_sentences() -> list[tuple[str, int]]:
    """Returns each line with the index of its package, in a fixed random order."""
    pairs = [(x, label) for label, name in enumerate(PACKAGES) for x in _documentation_lines(name)]
    random.Random(0).shuffle(pairs)
    return pairs
