"""Keeps the new files that a run has finished before its training, such as a dataset."""

from __future__ import annotations

import hashlib
import os
import shutil
from collections.abc import Iterator
from contextlib import ExitStack, suppress

from hora.cli.verify.files.overlay import Overlay

_BLOCK_BYTES = 1 << 20


def find(overlay: Overlay) -> dict[str, bytes]:
    """Returns the digest of each new file, by its path."""
    return {path: digest for path in _new_files(overlay) if (digest := _digest(overlay, path))}


def _new_files(overlay: Overlay) -> Iterator[str]:
    """Yields the path of each new file.

    It omits the files of a folder in which the script has changed an existing file. That change is
    discarded, and a new file such as an index may depend on it.
    """
    replaced = overlay.replaced_paths()
    inconsistent = set(map(os.path.dirname, replaced))

    def walk(folder: str) -> Iterator[str]:
        with suppress(OSError), os.scandir(overlay.stored(folder)) as entries:
            for entry in entries:
                path = os.path.join(folder, entry.name)
                if path in replaced or path == "/dev":
                    continue
                if entry.is_dir(follow_symlinks=False):
                    yield from walk(path)
                elif folder not in inconsistent and not os.path.lexists(path):
                    yield path

    return walk("/")


def keep(overlay: Overlay, digests: dict[str, bytes]) -> None:
    """Moves those results of ``find`` that have not changed to their real paths.

    It omits a new folder in which the training has written, because a script may fail if its
    output folder exists. It replaces no file. If it raises, it has kept none, because a dataset
    must be complete.
    """
    unchanged = {path for path, digest in digests.items() if _digest(overlay, path) == digest}
    outputs = {_first_new_part(path) for path in _new_files(overlay) if path not in unchanged}
    kept = sorted(path for path in unchanged if _first_new_part(path) not in outputs)
    with ExitStack() as undo:
        for path in kept:
            if os.path.lexists(path):
                continue
            folder = os.path.dirname(path)
            _make_folder(overlay, folder, undo)
            temporary = os.path.join(folder, f".hora-verify-{os.urandom(8).hex()}")
            try:
                shutil.move(overlay.stored(path), temporary)  # copies to another file system
                if not os.path.lexists(path):
                    os.rename(temporary, path)
                    undo.callback(os.unlink, path)
            finally:
                with suppress(FileNotFoundError):
                    os.unlink(temporary)
        undo.pop_all()


def _first_new_part(path: str) -> str:
    """Returns the outermost folder of a new file that does not exist yet, or else the file."""
    folder = os.path.dirname(path)
    return path if os.path.lexists(folder) else _first_new_part(folder)


def _make_folder(overlay: Overlay, path: str, undo: ExitStack) -> None:
    if not os.path.lexists(path):
        _make_folder(overlay, os.path.dirname(path), undo)
        os.mkdir(path, os.stat(overlay.stored(path)).st_mode | 0o700)
        undo.callback(os.rmdir, path)


def _digest(overlay: Overlay, path: str) -> bytes | None:
    """Returns None unless the store has a regular file or a symbolic link.

    A file's times do not show every change, such as one through a memory mapping.
    """
    stored = overlay.stored(path)
    if overlay.source(path) != stored:
        return None
    with suppress(OSError):
        if os.path.islink(stored):
            return os.fsencode(os.readlink(stored))
        if os.path.isfile(stored):
            digest = hashlib.sha256()
            with open(stored, "rb") as file:
                while block := file.read(_BLOCK_BYTES):
                    digest.update(block)
            return digest.digest()
    return None
