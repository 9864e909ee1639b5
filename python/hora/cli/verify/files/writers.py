"""Records which ranks write each file."""

from __future__ import annotations

import os
import stat
from collections import defaultdict
from contextlib import suppress

from hora.cli.verify.files.overlay import Overlay


class Writers:
    """The ranks that have opened each path for writing. Not thread-safe."""

    def __init__(self, overlay: Overlay) -> None:
        self._overlay = overlay
        self._ranks: defaultdict[str, set[int]] = defaultdict(set)
        self._times_ns: dict[str, int] = {}  # of the last change before a file's first writer

    def add(self, path: str, rank: int, *, truncates: bool) -> None:
        """Records a call that is about to open or create a file."""
        if truncates:
            self._times_ns[path] = 0
        elif path not in self._times_ns:
            self._times_ns[path] = 0
            with suppress(OSError):
                self._times_ns[path] = os.stat(self._overlay.source(path)).st_mtime_ns
        self._ranks[path].add(rank)

    def rename(self, old: str, new: str) -> None:
        """Makes the writers of a temporary file those of the file that it replaces."""
        if ranks := self._ranks.pop(old, None):
            self._ranks[new] |= ranks
            self._times_ns[new] = 0

    def shared_files(self) -> dict[str, list[int]]:
        """Returns the ranks of each file that has several writers, and has got a content.

        It omits shared memory and the caches of the interpreter, which need no single writer.
        """
        found = {}
        for path, ranks in self._ranks.items():
            if len(ranks) < 2 or path.startswith("/dev/") or "/__pycache__/" in path:
                continue
            with suppress(OSError):
                status = os.stat(self._overlay.source(path))
                has_changed = status.st_size and status.st_mtime_ns != self._times_ns[path]
                if stat.S_ISREG(status.st_mode) and has_changed:
                    found[path] = sorted(ranks)
        return found
