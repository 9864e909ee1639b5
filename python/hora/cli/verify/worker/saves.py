"""Keeps the script from overwriting a checkpoint.

A save after the first step ends the run. An earlier one may fill a cache that the script needs, so
it takes place. If its file exists, it goes to a temporary copy, which the script then reads.
"""

from __future__ import annotations

import builtins
import hashlib
import importlib
import io
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch

from hora.cli.verify.records import Reason
from hora.cli.verify.worker.session import Session, patch
from hora.torch import primary

_TRUNCATING_MODES = {"wb": io.BufferedWriter, "w+b": io.BufferedRandom, "wb+": io.BufferedRandom}


def install(session: Session) -> None:
    """Patches the functions that save, and ``open``."""
    saves = _Saves(session)
    for owner in (torch, torch.serialization):
        patch(owner, "save")(saves.save)
        patch(owner, "load")(saves.load)
    for opener in (builtins, io, Path):
        patch(opener, "open")(saves.open)
    patch(primary, "save_atomically")(saves.save_atomically)
    with suppress(ImportError):  # Hugging Face's libraries save with it
        patch(importlib.import_module("safetensors.torch"), "save_file")(saves.save_safetensors)


class _UntruncatedFile(io.FileIO):
    """A file that keeps its old content until it is used or closed.

    ``with open(path, "wb") as file: torch.save(model, file)`` would otherwise erase a checkpoint
    before the run can end.
    """

    def __init__(self, path: Any, mode: str) -> None:
        self.is_new = not os.path.exists(path)
        self.must_truncate = False
        super().__init__(path, mode, opener=lambda x, flags: os.open(x, flags & ~os.O_TRUNC, 0o666))
        self.must_truncate = True

    def _truncate_once(self) -> None:
        if self.must_truncate:
            self.must_truncate = False
            self.truncate(0)

    def write(self, data: Any, /) -> int:
        self._truncate_once()
        return super().write(data)

    def readinto(self, buffer: Any, /) -> Any:
        self._truncate_once()
        return super().readinto(buffer)

    def readall(self) -> bytes:
        self._truncate_once()
        return super().readall()

    def seek(self, offset: int, whence: int = os.SEEK_SET, /) -> int:
        self._truncate_once()
        return super().seek(offset, whence)

    def fileno(self) -> int:
        self._truncate_once()
        return super().fileno()

    def close(self) -> None:
        self._truncate_once()
        super().close()


class _Saves:
    """The replacements of the patched functions. Each gets the replaced function first."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._copies = session.folder / "copies"  # shared by the ranks

    def open(
        self, original: Callable[..., Any], file: Any, mode: str = "r", *args: Any, **kwargs: Any
    ) -> Any:
        if isinstance(file, str | os.PathLike):
            is_regular = os.path.isfile(file) or not os.path.lexists(file)
            if mode in _TRUNCATING_MODES and is_regular and not (args or kwargs):
                return _TRUNCATING_MODES[mode](_UntruncatedFile(os.fspath(file), mode))
            if mode == "rb":
                file = self._source(file)
        return original(file, mode, *args, **kwargs)

    def load(self, original: Callable[..., Any], f: Any, *args: Any, **kwargs: Any) -> Any:
        return original(self._source(f), *args, **kwargs)

    def save(
        self, original: Callable[..., None], obj: Any, f: Any, *args: Any, **kwargs: Any
    ) -> None:
        # Pickling a tensor saves its storage to a buffer. A trainer writes its buffer to a file.
        is_pickling = torch.is_storage(obj) and isinstance(f, io.BytesIO)
        if (target := f if is_pickling else self._target(f)) is not None:
            original(obj, target, *args, **kwargs)

    def save_atomically(self, original: Callable[..., None], path: str, write: Any) -> None:
        if (target := self._target(path)) is not None:
            original(os.fspath(target), write)

    def save_safetensors(
        self, original: Callable[..., None], tensors: Any, filename: Any, *args: Any, **kwargs: Any
    ) -> None:
        self.save(original, tensors, filename, *args, **kwargs)

    def _target(self, file: Any) -> Any:
        """Returns where to save instead, or None for nowhere. May end the process."""
        session, raw = self._session, getattr(file, "raw", None)
        opened = raw if isinstance(raw, _UntruncatedFile) and raw.must_truncate else None
        if opened is not None:
            opened.must_truncate = False
        if session.steps or session.has_ended:
            if opened is not None and opened.is_new:
                Path(opened.name).unlink(missing_ok=True)
            if not session.has_ended:
                session.end(Reason.SAVE)
            return None
        path = file if opened is None else opened.name
        # An empty file is no checkpoint. It may be a temporary file that the script then renames.
        if isinstance(path, str | os.PathLike) and os.path.isfile(path) and os.path.getsize(path):
            self._copies.mkdir(exist_ok=True)
            return self._copy_of(path)
        return file

    def _source(self, file: Any) -> Any:
        """Returns the file from which to read instead."""
        is_path = isinstance(file, str | os.PathLike)
        has_copy = is_path and self._copies.exists() and self._copy_of(file).exists()
        return self._copy_of(file) if has_copy else file

    def _copy_of(self, path: Any) -> Path:
        name = hashlib.sha256(os.fsencode(os.path.realpath(path))).hexdigest()
        return self._copies / (name + Path(path).suffix)  # the suffix may select the format
