"""Translates a system call of the script into one that affects only the overlay."""

from __future__ import annotations

import ctypes
import errno
import os
import socket
import stat
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from hora.cli.verify.files import system_calls
from hora.cli.verify.files.overlay import Overlay, ProtectionError, failure, has_name
from hora.cli.verify.files.ptrace import PATH_MAX, StoppedCall
from hora.cli.verify.files.system_calls import Call, Effect
from hora.cli.verify.files.writers import Writers

_AT_FDCWD = -100
_RENAME_NOREPLACE = 1
_UNIX_FAMILY = struct.pack("H", socket.AF_UNIX)
_SOCKET_ADDRESS_BYTES = 110
_NAME_CHANGES = Effect.RENAME, Effect.UNLINK, Effect.REMOVE_FOLDER
_CREAT_FLAGS = os.O_WRONLY | os.O_CREAT | os.O_TRUNC

# The new arguments by their index. The tracer replaces bytes by the address of a copy.
Arguments = dict[int, bytes | int]


class _File(NamedTuple):
    """A file that a system call names."""

    argument: int  # the index of its path
    path: str  # as the overlay has resolved it
    original: str  # the absolute path that the unchanged call would use
    is_parent: bool  # the call names it as ".." of a descriptor


class Redirection:
    """Decides on each system call of a run. Not thread-safe."""

    def __init__(self, overlay: Overlay, writers: Writers) -> None:
        self._overlay = overlay
        self._writers = writers
        self._calls = {system_calls.number_of(x.numbers): x for x in system_calls.CALLS.values()}
        self._socket_folders: dict[tuple[int, int], int] = {}  # descriptors, by device and inode
        self._seen_folders: dict[tuple[int, str], str] = {}  # see _as_seen

    def close(self) -> None:
        """Closes the descriptors that the addresses of sockets refer to."""
        while self._socket_folders:
            os.close(self._socket_folders.popitem()[1])

    def translate(self, stopped: StoppedCall, rank: int) -> Arguments | int:
        """Returns the arguments to replace, or the result of a call that must not run.

        Raises:
            OSError: The call must fail with this error.
            ProtectionError: The call would change an existing file.
        """
        call = self._calls[stopped.number]
        if call.effect is Effect.GET_FOLDER:
            return self._get_folder(stopped)
        if call.effect in (Effect.BIND, Effect.CONNECT):
            return self._translate_address(stopped, call.effect)
        flags = _CREAT_FLAGS if call.effect is Effect.OPEN else 0
        if "f" in call.arguments:
            flags = ctypes.c_uint(stopped.arguments[call.arguments.index("f")]).value
        files = list(self._files(stopped, call, flags))
        if call.effect in _NAME_CHANGES:
            self._change_names(call.effect, files, flags)
            return 0
        if call.effect is Effect.LINK and len(files) == 2 and self._link(*files):
            return 0
        arguments: Arguments = {}
        for file in files:
            effect = _effect_on(call, file.argument)
            if effect is Effect.OPEN and flags & os.O_CREAT and file.original.endswith("/"):
                raise failure(errno.EISDIR)
            real = self._real_path(effect, file.path, flags)
            if effect is Effect.OPEN and flags & (os.O_WRONLY | os.O_RDWR):
                self._writers.add(file.path, rank, truncates=bool(flags & os.O_TRUNC))
            real = self._as_seen(stopped.thread, effect, file, real)
            real += "/" * file.original.endswith("/")
            if real != file.original:
                arguments[file.argument] = _encode(real)
        return arguments

    def _files(self, stopped: StoppedCall, call: Call, flags: int) -> Iterator[_File]:
        """Yields the files that have a path. Checks a file that only has a descriptor."""
        follows, descriptor = _follows(call, flags), _AT_FDCWD
        if call.arguments == "d":
            self._check_descriptor(stopped.thread, ctypes.c_int(stopped.arguments[0]).value)
        for index, letter in enumerate(call.arguments):
            value = stopped.arguments[index]
            if letter == "d":
                descriptor = ctypes.c_int(value).value
            elif letter == "p":
                if path := _decode(stopped.read(value, PATH_MAX)) if value else "":
                    file = self._file(stopped.thread, index, descriptor, path, follows)
                    effect = _effect_on(call, index)
                    if call.effect is Effect.LINK and effect is not Effect.CREATE:
                        os.lstat(self._overlay.source(file.path))  # before the new path can fail
                    if path.endswith("/") and _is_lookup(effect, flags):
                        # The slash follows a link, and requires a folder.
                        folder = self._file(stopped.thread, index, descriptor, f"{path}.", True)
                        file = file._replace(path=folder.path)
                    yield file
                elif call.effect in (Effect.CHANGE_ATTRIBUTES, Effect.LINK):
                    if descriptor == _AT_FDCWD and not flags & system_calls.AT_EMPTY_PATH:
                        raise failure(errno.ENOENT)
                    self._check_descriptor(stopped.thread, descriptor)
                elif call.effect is not Effect.READ:
                    raise failure(errno.ENOENT)
                follows = False  # only the first path can be followed

    def _file(self, thread: int, index: int, descriptor: int, path: str, follows: bool) -> _File:
        start = "/" if path.startswith("/") else _path_of(thread, descriptor)
        if not start.startswith("/"):
            raise failure(errno.ENOTDIR)
        resolved = self._overlay.resolve(start, path, follows, thread)
        is_parent = path == ".." and descriptor != _AT_FDCWD
        return _File(index, resolved, os.path.join(start, path), is_parent)

    def _as_seen(self, thread: int, effect: Effect, file: _File, real: str) -> str:
        """Returns ``real``, or for ".." of a descriptor the folder that the thread has examined.

        A folder gets another inode with its first change. In a deep tree, ``rm``, ``chmod`` and
        ``find`` return to a folder through "..", and fail unless it still has the same inode.
        """
        key = thread, file.path
        if effect is Effect.OPEN and file.is_parent:
            seen = self._seen_folders.get(key)
            return seen if seen == self._overlay.source(file.path) else real
        if effect is Effect.READ and os.path.isdir(real):
            self._seen_folders[key] = real
        return real

    def _link(self, old: _File, new: _File) -> bool:
        return not new.original.endswith("/") and self._overlay.link(old.path, new.path)

    def _check_descriptor(self, thread: int, descriptor: int) -> None:
        real = _path_of(thread, descriptor)
        is_existing = has_name(real) and not self._overlay.is_private(real)
        if is_existing and not Path(real).is_char_device():
            raise ProtectionError(
                f"The script was about to change the attributes of {real} through a read-only "
                "descriptor. Pass the path to that call, or open the file for writing"
            )

    def _real_path(self, effect: Effect, path: str, flags: int) -> str:
        overlay = self._overlay
        if effect is Effect.OPEN:
            return self._open(path, flags)
        if effect is Effect.WRITE:
            return overlay.write(path)
        if effect is Effect.CREATE:
            return overlay.create(path)
        if effect is Effect.CHANGE_ATTRIBUTES:
            return overlay.change_attributes(path)
        return overlay.read(path)

    def _open(self, path: str, flags: int) -> str:
        overlay = self._overlay
        if flags & os.O_PATH:
            return overlay.read(path)
        if flags & os.O_TMPFILE == os.O_TMPFILE:  # a link needs the file on the store's file system
            return overlay.change_attributes(path)
        creates = bool(flags & os.O_CREAT)
        if creates and (flags & os.O_EXCL or not os.path.lexists(overlay.source(path))):
            return overlay.create(path)
        if flags & (os.O_WRONLY | os.O_RDWR | os.O_TRUNC):
            return overlay.write(path, truncates=bool(flags & os.O_TRUNC))
        return overlay.read(path, may_list=True)

    def _change_names(self, effect: Effect, files: list[_File], flags: int) -> None:
        overlay, path = self._overlay, files[0].path
        if effect is Effect.UNLINK and flags & system_calls.AT_REMOVEDIR:
            effect = Effect.REMOVE_FOLDER
        for file in files:
            if (name := file.original.rstrip("/").rpartition("/")[2]) in (".", ".."):
                of_rmdir = errno.EINVAL if name == "." else errno.ENOTEMPTY
                errors = {Effect.RENAME: errno.EBUSY, Effect.UNLINK: errno.EISDIR}
                raise failure(errors.get(effect, of_rmdir))
        needs_folder = any(each.original.endswith("/") for each in files)
        if needs_folder and not stat.S_ISDIR(os.lstat(overlay.source(path)).st_mode):
            raise failure(errno.ENOTDIR)
        if effect is not Effect.RENAME:
            overlay.remove(path, is_folder=effect is Effect.REMOVE_FOLDER)
        elif flags & ~_RENAME_NOREPLACE:
            raise failure(errno.EINVAL)  # as on other file systems that cannot exchange files
        else:
            overlay.rename(path, files[1].path, replaces=not flags)
            self._writers.rename(path, files[1].path)

    def _get_folder(self, stopped: StoppedCall) -> Arguments | int:
        real = _path_of(stopped.thread, _AT_FDCWD)
        if (path := self._overlay.visible(real)) == real or not has_name(real):
            return {}
        address, size = stopped.arguments[:2]
        if len(result := _encode(path)) > size:
            raise failure(errno.ERANGE)
        stopped.write(address, result)
        return len(result)

    def _translate_address(self, stopped: StoppedCall, effect: Effect) -> Arguments:
        size = min(ctypes.c_uint(stopped.arguments[2]).value, _SOCKET_ADDRESS_BYTES)
        address = stopped.read(stopped.arguments[1], size)
        if not address.startswith(_UNIX_FAMILY) or not (path := _decode(address[2:] + b"\0")):
            return {}
        is_new = effect is Effect.BIND
        file = self._file(stopped.thread, 1, _AT_FDCWD, path, follows=not is_new)
        real = self._overlay.create(file.path) if is_new else self._overlay.read(file.path)
        if real == file.original:
            return {}
        if len(_UNIX_FAMILY + _encode(real)) > _SOCKET_ADDRESS_BYTES:
            real = self._shorten(real)
        address = _UNIX_FAMILY + _encode(real)
        return {1: address, 2: len(address)}

    def _shorten(self, real: str) -> str:
        folder, name = os.path.split(real)
        status = os.stat(folder)
        if (key := (status.st_dev, status.st_ino)) not in self._socket_folders:
            self._socket_folders[key] = os.open(folder, os.O_PATH)
        return f"/proc/{os.getpid()}/fd/{self._socket_folders[key]}/{name}"


def _effect_on(call: Call, argument: int) -> Effect:
    """Returns what a call does with the path in one of its arguments."""
    if call.effect is not Effect.LINK:
        return call.effect
    return Effect.CREATE if argument == call.arguments.rindex("p") else Effect.CHANGE_ATTRIBUTES


def _is_lookup(effect: Effect, flags: int) -> bool:
    """Returns whether a call needs the file itself, instead of its entry in a folder."""
    if effect is Effect.OPEN:
        return not flags & os.O_CREAT
    return effect is not Effect.CREATE and effect not in _NAME_CHANGES


def _follows(call: Call, flags: int) -> bool:
    if call.effect is Effect.OPEN:
        exclusive = os.O_CREAT | os.O_EXCL
        return not flags & os.O_NOFOLLOW and flags & exclusive != exclusive
    if call.effect is Effect.LINK:
        return bool(flags & system_calls.AT_SYMLINK_FOLLOW)
    return call.follows and not flags & system_calls.AT_SYMLINK_NOFOLLOW


def _path_of(thread: int, descriptor: int) -> str:
    name = "cwd" if descriptor == _AT_FDCWD else f"fd/{descriptor}"
    try:
        return os.readlink(f"/proc/{thread}/{name}")
    except FileNotFoundError:
        raise failure(errno.EBADF) from None


def _decode(memory: bytes) -> str:
    path, terminator, _ = memory.partition(b"\0")
    if not terminator:
        raise failure(errno.ENAMETOOLONG)
    return os.fsdecode(path)


def _encode(path: str) -> bytes:
    if len(encoded := os.fsencode(path)) >= PATH_MAX:
        raise failure(errno.ENAMETOOLONG)
    return encoded + b"\0"
