"""The folder of ``hora.run`` on other hosts: its function travels there, and the results back.

Files go in parts, between the other messages of launcher and agent.
"""

from __future__ import annotations

import base64
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

_PART_BYTES = 1 << 20
CALL = "call"


def result_file_name(rank: int) -> str:
    """The name of the file in which a rank leaves what its function has returned."""
    return f"result.{rank}"


def file_chunks(file: Path) -> Iterator[dict[str, Any]]:
    """What to say for the file to be there; the last part is empty."""
    with file.open("rb") as content:
        data = b"all"
        while data:
            data = content.read(_PART_BYTES)
            yield {"data": base64.b64encode(data).decode()}


def append_chunk(file: Path, part: Mapping[str, Any]) -> None:
    """Adds to a file that has its name when it is whole. Raises ValueError for no such part."""
    unfinished = file.with_name(f"coming.{file.name}")
    data = base64.b64decode(part["data"])
    with unfinished.open("ab") as content:
        content.write(data)
    if not data:
        unfinished.rename(file)


class FunctionTransfer:
    """Owns a folder on the agent's host that only this user can read. Main thread only."""

    def __init__(self) -> None:
        self._folder = tempfile.TemporaryDirectory(prefix="hora-run-")
        self.path = Path(self._folder.name)

    def take_result(self, rank: int) -> Iterator[dict[str, Any]]:
        """The parts of what the rank has left, if it has; the file goes with the last one."""
        file = self.path / result_file_name(rank)
        if file.exists():
            yield from file_chunks(file)
            file.unlink()

    def close(self) -> None:
        """Removes all that is in it."""
        self._folder.cleanup()
