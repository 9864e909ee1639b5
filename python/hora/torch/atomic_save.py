"""Replaces a file in such a way that one complete version exists at all times."""

from __future__ import annotations

import contextlib
import errno
import os
import shutil
import stat
import tempfile
from collections.abc import Callable, Collection, Iterator
from typing import IO

_NAME_PREFIX_LENGTH = 50  # keeps the name of a temporary file within the limit of 255 bytes

# Only these errors select a fallback. Any other, such as ENOSPC, EDQUOT or EIO, could also stop the
# fallback, after it has truncated the previous file.
_UNSUPPORTED = {errno.EINVAL, errno.ENOSYS, errno.ENOTSUP}
_NOT_PERMITTED = {errno.EACCES, errno.EPERM, errno.EROFS, *_UNSUPPORTED}
_CANNOT_CREATE = {errno.ENOENT, errno.ENAMETOOLONG, *_NOT_PERMITTED}  # ENOENT: in /proc/self/fd
_CANNOT_RENAME = {errno.EBUSY, errno.EEXIST, errno.ETXTBSY, errno.EXDEV, *_NOT_PERMITTED}


def save_atomically(path: str, write: Callable[[IO[bytes]], None]) -> None:
    """Calls ``write`` on a temporary file, and renames it to ``path`` or else copies it there."""
    previous = None
    with contextlib.suppress(FileNotFoundError):  # os.path.exists would also hide an I/O error
        previous = os.stat(path)
    if previous and (not stat.S_ISREG(previous.st_mode) or _is_link_to_descriptor(path)):
        with open(path, "wb") as file:
            return write(file)
    # A rename ignores the file's permissions. The mount of an object store rejects an open without
    # truncation, so that call only provides the error.
    if previous and not os.access(path, os.W_OK, effective_ids=True):
        os.close(os.open(path, os.O_WRONLY))
    try:
        temporary = _create_temporary(*os.path.split(path))
    except OSError as error:  # a file may be writable although its directory is not
        if error.errno not in _CANNOT_CREATE:
            raise OSError(error.errno, error.strerror, path) from None
        if previous is None:
            with open(path, "wb") as file:
                return _write_durably(file, write)
        temporary = _create_temporary(tempfile.gettempdir(), os.path.basename(path))
    try:
        with temporary:
            if previous:
                _copy_permissions(previous, temporary.fileno())
            _write_durably(temporary, write)
    except BaseException:
        _remove(temporary.name)
        raise
    try:
        _move(temporary.name, path)
    except OSError as error:  # even a rename may have changed the target, if the error is EIO
        reason = f"{error.strerror} (the complete file remains at '{temporary.name}')"
        raise OSError(error.errno, reason, path) from None


@contextlib.contextmanager
def _ignoring(numbers: Collection[int]) -> Iterator[None]:
    """Suppresses an ``OSError`` that has one of the numbers."""
    try:
        yield
    except OSError as error:
        if error.errno not in numbers:
            raise


def _is_link_to_descriptor(path: str) -> bool:
    """Returns whether ``path`` is a link such as /dev/stdout."""
    is_link = stat.S_ISLNK(os.lstat(path).st_mode)
    return is_link and os.readlink(path).startswith(("/proc/", "/dev/fd/"))


def _create_temporary(directory: str, name: str) -> IO[bytes]:
    temporary = f".{name[:_NAME_PREFIX_LENGTH]}.{os.urandom(4).hex()}"
    return open(os.path.join(directory, temporary), "xb")


def _copy_permissions(previous: os.stat_result, descriptor: int) -> None:
    """Copies the group, the owner and the mode of an existing file, as far as that is permitted."""
    current = os.fstat(descriptor)
    if (current.st_uid, current.st_gid) != (previous.st_uid, previous.st_gid):
        for owner, group in ((-1, previous.st_gid), (previous.st_uid, -1)):
            with _ignoring(_NOT_PERMITTED):
                os.fchown(descriptor, owner, group)
    if current.st_mode != previous.st_mode:
        with _ignoring(_NOT_PERMITTED):
            os.fchmod(descriptor, stat.S_IMODE(previous.st_mode))


def _write_durably(file: IO[bytes], write: Callable[[IO[bytes]], None]) -> None:
    write(file)
    file.flush()
    with _ignoring(_UNSUPPORTED):
        os.fsync(file.fileno())


def _move(temporary: str, path: str) -> None:
    """Renames the file, or copies it, as on the mount of an object store or onto a mount point."""
    with _ignoring(_CANNOT_RENAME):
        os.replace(temporary, path)
        return
    with open(temporary, "rb") as source:
        with _ignoring({errno.ENOENT, *_NOT_PERMITTED}):
            _check_space(path, os.fstat(source.fileno()).st_size)
        # Truncation makes an interrupted copy invalid. A mix of two checkpoints could be loaded.
        with open(path, "wb") as target:
            _write_durably(target, lambda file: shutil.copyfileobj(source, file))
    _remove(temporary)


def _check_space(path: str, size: int) -> None:
    """Raises ``OSError`` if the disk or the quota does not let the file grow to ``size`` bytes."""
    current = os.stat(path).st_size
    if size > current:
        with open(path, "ab", buffering=0) as file:
            try:
                os.posix_fallocate(file.fileno(), current, size - current)
            finally:
                file.truncate(current)


def _remove(path: str) -> None:
    with contextlib.suppress(OSError):
        os.unlink(path)
