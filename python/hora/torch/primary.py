"""Printing and saving on rank 0 only."""

from __future__ import annotations

import contextlib
import os
from typing import Any

import torch

from hora import runtime

__all__ = ["is_primary", "print_rank0", "save_on_primary"]


def is_primary() -> bool:
    """Returns whether this is rank 0. Raises ``NotInitializedError`` before ``init()``."""
    return runtime.rank() == 0


def print_rank0(*values: object, **options: Any) -> None:
    """Calls ``print`` with ``flush=True`` on rank 0. Does nothing on other ranks."""
    if is_primary():
        print(*values, **{"flush": True, **options})


def save_on_primary(obj: Any, path: str | os.PathLike[str]) -> bool:
    """Calls ``torch.save`` on rank 0 and returns whether this rank saved. Other ranks do not wait.

    The write is atomic: a temporary file in the same directory is renamed to ``path``, so a crash
    leaves the previous checkpoint intact. Errors of ``torch.save`` are raised on rank 0 only.
    """
    if not is_primary():
        return False
    path = os.path.abspath(path)
    directory, name = os.path.split(path)
    temporary = os.path.join(directory, f".{name}.{os.urandom(4).hex()}")
    try:
        with open(temporary, "xb") as file:
            torch.save(obj, file)
            file.flush()
            os.fsync(file.fileno())
        os.replace(temporary, path)
    except BaseException:
        with contextlib.suppress(OSError):
            os.unlink(temporary)
        raise
    return True
