"""Reads the files of /proc and /sys."""

from __future__ import annotations

import os


def read_kernel_file(path: str | os.PathLike[str]) -> str:
    """Returns the text, or "" if the file is missing or hidden, or its process has exited."""
    try:
        with open(path, "rb") as file:
            return os.fsdecode(file.read())
    except OSError:
        return ""


def read_numbers(path: str | os.PathLike[str]) -> dict[str, int]:
    """Parses a kernel file with lines of a name and a number. Returns {} if it is unreadable."""
    rows = (line.split() for line in read_kernel_file(path).splitlines())
    return {row[0]: int(row[1]) for row in rows if len(row) > 1 and row[1].isdigit()}
