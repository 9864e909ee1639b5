"""Replaces a file in such a way that one complete version exists at all times."""

from __future__ import annotations

import contextlib
import errno
import os
import shutil
import stat
import tempfile
from collections.abc import Callable
from typing import IO

_NAME_PREFIX_LENGTH = 50  # keeps the name of a temporary file within the limit of 255 bytes
_UNSUPPORTED = (errno.EINVAL, errno.ENOSYS, errno.ENOTSUP)


def save_atomically(path: str, write: Callable[[IO[bytes]], None]) -> None:
    """Calls ``write`` on a temporary file, and renames it to ``path`` or else copies it there."""
    if _is_special_file(path):
        with open(path, "wb") as file:
            return write(file)
    try:
        temporary = _create_temporary(*os.path.split(path))
    except OSError:  # a file may be writable although its directory is not
        if not os.path.exists(path):
            with open(path, "wb") as file:
                return _write_durably(file, write)
        temporary = _create_temporary(tempfile.gettempdir(), os.path.basename(path))
    try:
        with temporary:
            _copy_permissions(path, temporary.fileno())
            _write_durably(temporary, write)
    except BaseException:
        _remove(temporary.name)
        raise
    try:
        os.replace(temporary.name, path)
    except OSError:  # as on the mount of an object store, or if the file is a mount point
        _copy_in_place(temporary.name, path)


def _is_special_file(path: str) -> bool:
    """Returns whether ``path`` is a device, a pipe, a directory, or a link such as /dev/stdout."""
    if os.path.islink(path) and os.readlink(path).startswith(("/proc/", "/dev/fd/")):
        return True
    return os.path.exists(path) and not os.path.isfile(path)


def _create_temporary(directory: str, name: str) -> IO[bytes]:
    temporary = f".{name[:_NAME_PREFIX_LENGTH]}.{os.urandom(4).hex()}"
    return open(os.path.join(directory, temporary), "xb")


def _copy_permissions(path: str, descriptor: int) -> None:
    """Copies the group, the owner and the mode of an existing file, as far as that is permitted."""
    try:
        status = os.stat(path)
    except OSError:
        return
    for owner, group in ((-1, status.st_gid), (status.st_uid, -1)):
        with contextlib.suppress(OSError):
            os.fchown(descriptor, owner, group)
    with contextlib.suppress(OSError):
        os.fchmod(descriptor, stat.S_IMODE(status.st_mode))


def _write_durably(file: IO[bytes], write: Callable[[IO[bytes]], None]) -> None:
    write(file)
    file.flush()
    try:
        os.fsync(file.fileno())
    except OSError as error:
        if error.errno not in _UNSUPPORTED:
            raise


def _copy_in_place(temporary: str, path: str) -> None:
    """Overwrites ``path``. The temporary file is the only complete version until that is done."""
    try:
        with open(temporary, "rb") as source, open(path, "wb") as target:
            _write_durably(target, lambda file: shutil.copyfileobj(source, file))
    except OSError as error:
        reason = f"{error.strerror} (the complete file remains at '{temporary}')"
        raise OSError(error.errno, reason, path) from None
    _remove(temporary)


def _remove(path: str) -> None:
    with contextlib.suppress(OSError):
        os.unlink(path)
