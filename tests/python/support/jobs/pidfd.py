"""A replacement for ``os.pidfd_open``, which the Pythons of conda-forge and uv lack."""

import ctypes
import os

_SYS_PIDFD_OPEN = 434  # on all architectures


def pidfd_open(pid: int) -> int:
    """Returns a descriptor that becomes readable when the process exits."""
    descriptor = ctypes.CDLL(None, use_errno=True).syscall(_SYS_PIDFD_OPEN, pid, 0)
    if descriptor < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return descriptor
