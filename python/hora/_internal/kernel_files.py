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
