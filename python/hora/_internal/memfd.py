"""Anonymous files in memory.

A Python that was built against an old C library, as those of conda-forge and uv are, lacks
``os.memfd_create``. The C library of the running system has the function.
"""

from __future__ import annotations

import ctypes
import os

_MFD_CLOEXEC = 1
_libc = ctypes.CDLL(None, use_errno=True)


def memfd_create(name: str) -> int:
    """Returns the non-inheritable descriptor of a new, empty file. Raises ``OSError``."""
    descriptor: int = _libc.memfd_create(os.fsencode(name), _MFD_CLOEXEC)
    if descriptor < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return descriptor
