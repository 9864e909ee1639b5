"""Transfer of the function of ``hora.run`` to other hosts, and of its results back.

Files are sent in chunks, interleaved with the other messages between launcher and agent.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from pathlib import Path

_CHUNK_BYTES = 1 << 20
CALL = "call"


def result_file_name(rank: int) -> str:
    """Returns the name of the file that holds a rank's result."""
    return f"result.{rank}"


def file_chunks(file: Path) -> Iterator[bytes]:
    """Yields the chunks of the file. The last chunk is empty."""
    with file.open("rb") as content:
        data = b"all"
        while data:
            data = content.read(_CHUNK_BYTES)
            yield data


def append_chunk(file: Path, data: bytes) -> None:
    """Appends a chunk; the last chunk moves the data to ``file``."""
    unfinished = file.with_name(f"partial.{file.name}")
    with unfinished.open("ab") as content:
        content.write(data)
    if not data:
        unfinished.rename(file)


class FunctionTransfer:
    """Owns a directory on the agent's host that only this user can read. Main thread only."""

    def __init__(self) -> None:
        self._folder = tempfile.TemporaryDirectory(prefix="hora-run-")
        self.path = Path(self._folder.name)

    def take_result(self, rank: int) -> Iterator[bytes]:
        """Yields the chunks of the rank's result, if there is one, and then deletes the file."""
        file = self.path / result_file_name(rank)
        if file.exists():
            yield from file_chunks(file)
            file.unlink()

    def close(self) -> None:
        """Removes the directory."""
        self._folder.cleanup()
