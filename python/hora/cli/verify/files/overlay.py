"""A copy-on-write view of the file system, which maps the script's paths to real ones.

The *store* is a temporary folder that mirrors the script's paths. It holds the files that the
script has created or changed. It also holds an empty *placeholder* for an unchanged file that the
script renames, links, removes or lists, so the kernel applies its usual rules to those operations.
A *kept* folder is not part of the overlay: the script changes its real files.
"""

from __future__ import annotations

import errno
import os
import re
import shutil
import stat
from collections.abc import Iterator, Sequence
from contextlib import suppress

_SHARED_MEMORY = "/dev/shm"
_BLOCK_BYTES = 1 << 20
_MAX_LINKS = 40  # as in Linux
_PROCESS_LINK = re.compile(r"/proc/[^/]+(/task/\d+)?/(fd/\d+|cwd|root|exe)")
_OWN_PROCESS = re.compile(r"^/proc/(thread-)?self")


class ProtectionError(Exception):
    """The run cannot continue without a change of an existing file."""


class Overlay:
    """The changes of one run. Not thread-safe.

    Except for ``resolve``, the methods take a result of ``resolve``. They raise the ``OSError``
    with which the script's system call must fail, or ``ProtectionError``.
    """

    def __init__(self, folder: str, kept: Sequence[str] = ()) -> None:
        """Creates the store in ``folder``. The script can change the rest of that folder.

        The folders in ``kept`` need not exist.
        """
        folder = os.path.realpath(folder)
        self._store = os.path.join(folder, "files")
        # Shared memory must stay in memory, for example so that CUDA can pin it.
        self._memory_store = f"{_SHARED_MEMORY}/{os.path.basename(folder)}-files"
        self._stores = f"{self._store}/", f"{self._memory_store}/"
        self._exempt = "/proc/", "/sys/", f"{folder}/"
        # The real file of each placeholder. With None, the store has the file, or it is removed.
        self._origins: dict[str, str | None] = {"/": "/"}
        self._copied: set[str] = set()  # the origins whose placeholder has become their copy
        self._changed_folders: set[str] = set()
        self._kept = tuple(f"{os.path.realpath(each)}/" for each in kept)
        self._created_parents: list[str] = []  # of the kept folders
        os.mkdir(self._store)

    def close(self) -> None:
        """Deletes the store, and the new parents of a kept folder that does not exist.

        In a read-only folder, the cleanup of ``TemporaryDirectory`` may follow a symbolic link, and
        change the permissions of its target.
        """
        for store in (self._store, self._memory_store):
            for path, is_folder in reversed(list(_walk(store))):
                with suppress(OSError):
                    (os.rmdir if is_folder else os.unlink)(path)
        for path in reversed(self._created_parents):
            with suppress(OSError):
                os.rmdir(path)

    def stored(self, path: str) -> str:
        """Returns the location of a path in the store."""
        is_memory = f"{path}/".startswith(f"{_SHARED_MEMORY}/")
        return (self._memory_store if is_memory else self._store) + path

    def visible(self, real: str) -> str:
        """Returns the script's path for a real one. This is the inverse of ``stored``."""
        for store in self._stores:
            if f"{real}/".startswith(store):
                return real[len(store) - 1 :] or "/"
        return real

    def source(self, path: str) -> str:
        """Returns the real file that has the content of a path."""
        known = path
        while known not in self._origins:
            known = known.rpartition("/")[0] or "/"
        origin = self._origins[known]
        if origin is None or origin in self._copied:
            origin = self.stored(known)
        return path if origin == known else origin + path[len(known) :]

    def is_private(self, real: str) -> bool:
        """Returns whether the script may change a real file."""
        return self._is_temporary(real) or self._is_kept(real)

    def resolve(self, start: str, path: str, follows: bool, thread: int) -> str:
        """Returns the absolute path without symbolic links, as a thread of the script sees it.

        Args:
            start: The real folder at which a relative path starts.
            path: The argument of a system call.
            follows: Whether to resolve a link in the last component.
            thread: The meaning of ``/proc/self``.
        """
        current = "/" if path.startswith("/") else self.visible(start)
        names, links = _reversed_names(self.visible(path)), 0
        while names:
            name = names.pop()
            if name in (".", ".."):
                current = current if name == "." else os.path.dirname(current)
                continue
            child = f"{current.rstrip('/')}/{name}"
            target = self._target(child, bool(names), thread) if names or follows else None
            if target is None:
                current = child
                continue
            if (links := links + 1) > _MAX_LINKS:
                raise failure(errno.ELOOP)
            current = "/" if target.startswith("/") else current
            names += _reversed_names(self.visible(target))
        return current

    def _target(self, path: str, must_be_folder: bool, thread: int) -> str | None:
        """Returns the target of a symbolic link, or None for any other path."""
        if path.startswith("/proc/"):
            if not _PROCESS_LINK.fullmatch(path):
                return None
            target = os.readlink(_OWN_PROCESS.sub(f"/proc/{thread}", path))
            return target if has_name(target) else None
        source = self.source(path)
        mode = os.lstat(source).st_mode if must_be_folder else _mode(source)
        if stat.S_ISLNK(mode):
            return os.readlink(source)
        if must_be_folder and not stat.S_ISDIR(mode):
            raise failure(errno.ENOTDIR)
        return None

    def read(self, path: str, may_list: bool = False) -> str:
        """Returns the real path for a call that changes nothing."""
        source = self.source(path)
        is_unchanged = source == path and path not in self._changed_folders
        if is_unchanged or self.is_private(source) or not stat.S_ISDIR(_mode(source)):
            return source
        self._add_placeholder(path)
        if may_list:
            self._add_children(path)
        return self.stored(path)

    def create(self, path: str) -> str:
        """Returns the real path for a call that creates a file of any type."""
        source = self.source(path)
        if self.is_private(source):
            return source
        if _mode(source):
            raise failure(errno.EEXIST)
        if any(each.startswith(f"{source}/") for each in self._kept):
            self._created_parents.append(source)
            return source
        return self._change_name(path)

    def link(self, old: str, new: str) -> bool:
        """Links an unchanged regular file, or else returns False.

        Both names keep the inode of the original until either changes. ``git clone`` checks that.
        """
        source = self.source(old)
        if self.is_private(source) or not stat.S_ISREG(os.lstat(source).st_mode):
            return False
        if (target := self.create(new)) != self.stored(new):
            raise failure(errno.EEXIST if _mode(target) else errno.EXDEV)
        self._add_placeholder(old)
        os.link(self.stored(old), target)
        self._origins[new] = source
        return True

    def write(self, path: str, truncates: bool = False) -> str:
        """Returns the real path for a call that may change the content of a file."""
        source = self.source(path)
        mode = _mode(source)
        if self.is_private(source) or (mode and not stat.S_ISREG(mode)):  # a device or a pipe
            return source
        _check_writable(source)
        return self._copy(path, has_content=not truncates)

    def change_attributes(self, path: str) -> str:
        """Returns the real path for a call that changes a mode, owner, time or link count."""
        source = self.source(path)
        if self._is_exempt(path):
            return source
        mode = os.lstat(source).st_mode
        if self.is_private(source) or stat.S_ISCHR(mode):
            return source
        if stat.S_ISREG(mode):
            return self._copy(path, has_content=True)
        if not (stat.S_ISDIR(mode) or stat.S_ISLNK(mode)):
            raise ProtectionError(
                f"The script was about to change the attributes of the special file {path}, which "
                "cannot be copied. Skip that call while you verify"
            )
        self._add_placeholder(path)
        self._changed_folders.add(path)
        return self.stored(path)

    def remove(self, path: str, is_folder: bool) -> None:
        """Removes a file, or an empty folder."""
        if self._is_exempt(path):
            raise failure(errno.EPERM)
        if self._is_kept(source := self.source(path)):
            (os.rmdir if is_folder else os.unlink)(source)
            self._drop_placeholder(path)
            return
        stored = self._change_name(path)
        if is_folder:
            self._add_children(path)
        (os.rmdir if is_folder else os.unlink)(stored)
        self._origins[path] = None

    def rename(self, old: str, new: str, replaces: bool) -> None:
        """Renames a file or a folder, without copying it."""
        if self._is_exempt(old) or self._is_exempt(new):
            raise failure(errno.EXDEV)
        is_folder = stat.S_ISDIR(os.lstat(self.source(old)).st_mode)
        if not replaces and _mode(self.source(new)):
            raise failure(errno.EEXIST)
        if old == new:
            return
        if self._is_kept(self.source(old)) or self._is_kept(self.source(new)):
            self._rename_kept(old, new)
            return
        paths = self._change_name(old), self._change_name(new)
        self._add_children(new)
        os.rename(*paths)
        origins = self._origins
        if is_folder:
            for path in [each for each in origins if each.startswith(f"{new}/")]:
                del origins[path]
            for path in [each for each in origins if each.startswith(f"{old}/")]:
                origins[new + path[len(old) :]] = origins.pop(path)
            changed = [x for x in self._changed_folders if f"{x}/".startswith(f"{old}/")]
            self._changed_folders.update(new + each[len(old) :] for each in changed)
        origins[new], origins[old] = origins.get(old), None

    def new_files(self) -> Iterator[tuple[str, int]]:
        """Yields the path and the size of each new file. Call it after the run."""
        for stored, is_folder in _walk(self._store):
            if not is_folder and not os.path.lexists(path := self.visible(stored)):
                with suppress(OSError):
                    yield path, os.lstat(stored).st_size

    def _is_exempt(self, path: str) -> bool:
        return f"{path}/".startswith(self._exempt)

    def _is_temporary(self, real: str) -> bool:
        return f"{real}/".startswith(self._stores + self._exempt)

    def _is_kept(self, real: str) -> bool:
        return f"{real}/".startswith(self._kept) and not self._is_temporary(real)

    def _rename_kept(self, old: str, new: str) -> None:
        """Renames a file or a folder, if at least one of the paths is kept."""
        source, target = self.source(old), self.source(new)
        if not self._is_kept(target):
            raise ProtectionError(
                f"The script was about to move {old} out of a folder of --keep, and hora verify "
                f"would then discard it. Also pass --keep {new}"
            )
        if self._is_kept(source):
            os.rename(source, target)
            self._drop_placeholder(old)
        else:
            stored = self._change_name(old)
            self._copy_tree(old)
            _move(stored, target)
            for path in [each for each in self._origins if each.startswith(f"{old}/")]:
                del self._origins[path]
            self._origins[old] = None
        self._drop_placeholder(new)

    def _copy_tree(self, root: str) -> None:
        """Replaces all placeholders of a file or a folder by copies."""
        pending = [root]
        while pending:
            path = pending.pop()
            mode = _mode(source := self.source(path))
            if stat.S_ISDIR(mode):
                self._add_children(path)
                pending += [os.path.join(path, each) for each in os.listdir(self.stored(path))]
            elif stat.S_ISREG(mode) and not self._is_temporary(source):
                self._copy(path, has_content=True)

    def _drop_placeholder(self, path: str) -> None:
        """Removes the placeholder of a kept folder, which a listing of its parent has added."""
        if self._origins.pop(path, None) is not None:
            stored = self.stored(path)
            (os.rmdir if stat.S_ISDIR(_mode(stored)) else os.unlink)(stored)

    def _change_name(self, path: str) -> str:
        """Prepares the creation, removal or renaming of a path. Returns its stored location."""
        folder = os.path.dirname(path)
        _check_writable(self.source(folder))
        self._add_placeholder(path)
        self._changed_folders.add(folder)
        return self.stored(path)

    def _add_placeholder(self, path: str) -> None:
        """Makes the store responsible for a path, which need not exist."""
        missing = []
        while path not in self._origins and not self._is_temporary(self.source(path)):
            missing.append(path)
            path = os.path.dirname(path)
        for each in reversed(missing):
            self._create_placeholder(each)

    def _create_placeholder(self, path: str) -> None:
        source = self.source(path)
        mode, stored = _mode(source), self.stored(path)
        try:
            if path == _SHARED_MEMORY:
                os.mkdir(self._memory_store, 0o700)
                os.mkdir(self._memory_store + os.path.dirname(path))
                os.mkdir(self._store + path)
            if stat.S_ISDIR(mode):
                os.mkdir(stored)
                os.chmod(stored, stat.S_IMODE(mode) | stat.S_IRWXU)
            elif stat.S_ISLNK(mode):
                os.symlink(os.readlink(source), stored)
            elif stat.S_ISREG(mode):
                os.close(os.open(stored, os.O_CREAT | os.O_EXCL, 0o600))
            elif mode:  # a listing must not show a special file as a regular one
                os.mkfifo(stored)
        except OSError as error:
            raise self._cannot_copy(path, error) from None
        self._origins[path] = source if mode else None

    def _add_children(self, path: str) -> None:
        """Completes the listing of an existing folder in the store."""
        source = self.source(path)
        if not self.is_private(source) and stat.S_ISDIR(_mode(source)):
            for name in os.listdir(source):
                self._add_placeholder(os.path.join(path, name))

    def _copy(self, path: str, has_content: bool) -> str:
        source, stored = self.source(path), self.stored(path)
        self._add_placeholder(path)
        try:
            if has_content:
                _copy_data(source, stored)
        except OSError as error:
            raise self._cannot_copy(path, error) from None
        with suppress(OSError):  # not every file system has these attributes
            shutil.copystat(source, stored)
        os.chmod(stored, os.stat(stored).st_mode | stat.S_IWUSR * os.access(source, os.W_OK))
        self._copied.add(source)
        return stored

    def _cannot_copy(self, path: str, error: OSError) -> ProtectionError:
        return ProtectionError(
            f"The script was about to change {path}, and its temporary copy failed: "
            f"{error.strerror}. Set TMPDIR to a folder with enough space, or open the file "
            "only for reading"
        )


def failure(number: int) -> OSError:
    """Returns the exception for an error number."""
    return OSError(number, os.strerror(number))


def has_name(target: str) -> bool:
    """Returns whether the target of a link in ``/proc`` is a path, unlike that of a pipe."""
    return target.startswith("/") and not target.endswith(" (deleted)")


def _reversed_names(path: str) -> list[str]:
    return [name for name in reversed(path.split("/")) if name]


def _walk(root: str) -> Iterator[tuple[str, bool]]:
    """Yields each path of a tree in the store after its parent, and whether it is a folder.

    It makes the folders accessible. Unlike ``os.walk``, it does not recurse.
    """
    pending = [(root, True)]
    while pending:
        path, is_folder = pending.pop()
        yield path, is_folder
        if is_folder:
            with suppress(OSError):
                os.chmod(path, stat.S_IRWXU)
                with os.scandir(path) as entries:
                    pending += [(x.path, x.is_dir(follow_symlinks=False)) for x in entries]


def _copy_data(source: str, target: str) -> None:
    """Copies a file into an empty one. The holes of a sparse file need no time and no space."""
    with open(source, "rb", buffering=0) as reader, open(target, "wb") as writer:
        status = os.fstat(reader.fileno())
        if min(status.st_size, status.st_blocks * 512) > shutil.disk_usage(target).free:
            raise failure(errno.ENOSPC)
        while True:
            try:
                writer.seek(reader.seek(writer.tell(), os.SEEK_DATA))
            except OSError as error:
                if error.errno != errno.ENXIO:  # no further data
                    raise
                break
            start = writer.tell()
            end = reader.seek(start, os.SEEK_HOLE)
            if not writer.write(os.pread(reader.fileno(), min(end - start, _BLOCK_BYTES), start)):
                break
        writer.truncate(status.st_size)


def _move(source: str, target: str) -> None:
    """Works as ``os.rename``, also between file systems."""
    temporary = os.path.join(os.path.dirname(target), f".hora-verify-{os.urandom(8).hex()}")
    shutil.move(source, temporary)
    try:
        os.rename(temporary, target)
    except OSError:
        shutil.move(temporary, source)
        raise


def _mode(real: str) -> int:
    """Returns the type and permissions of a file, or 0 if it does not exist."""
    try:
        return os.lstat(real).st_mode
    except FileNotFoundError:
        return 0


def _check_writable(real: str) -> None:
    if not os.access(real, os.W_OK):
        raise failure(errno.EROFS if os.statvfs(real).f_flag & os.ST_RDONLY else errno.EACCES)
