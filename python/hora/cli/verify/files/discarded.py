"""Finds the large new files that a run discards, so that the command can name ``--keep``."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Iterable

_LARGE_BYTES = 10_000_000


def large_folders(new_files: Iterable[tuple[str, int]]) -> dict[str, int]:
    """Returns the bytes of the new files by the value of ``--keep`` that covers them, if large."""
    sizes: Counter[str] = Counter()
    for path, size in new_files:
        sizes[_covering_path(path)] += size
    return {path: size for path, size in sizes.most_common() if size >= _LARGE_BYTES}


def may_be_kept(path: str) -> bool:
    """Returns False for a folder with the working directory, where scripts save their results."""
    real = os.path.realpath(path)
    return os.path.commonpath([real, os.getcwd()]) != real


def _covering_path(file: str) -> str:
    """Returns the outermost new folder of a file, or else its folder, or else the file."""
    path = file
    while not os.path.lexists(folder := os.path.dirname(path)):
        path = folder
    return folder if path == file and may_be_kept(folder) else path
