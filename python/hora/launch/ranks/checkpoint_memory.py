"""Where the ranks of a host commit what they have learnt: files in memory, without a name."""

from __future__ import annotations

import os
from collections.abc import Iterable


class CheckpointMemory:
    """Owns the files' descriptors: who has them keeps what is in them, whoever wrote it."""

    def __init__(self, ranks: Iterable[int]) -> None:
        """``ranks``: all that the host will have. Raises OSError."""
        self._own = {rank: os.memfd_create("hora-snapshot") for rank in ranks}
        count = 2 if len(self._own) > 1 else 0
        self._common = [os.memfd_create("hora-copy") for _ in range(count)]

    def of(self, rank: int) -> list[int]:
        """The descriptors for a rank: its own file, and those that it shares with the others."""
        return [self._own[rank], *self._common]

    @property
    def is_used(self) -> bool:
        """Whether a rank has left what it had committed."""
        return any(os.fstat(memory).st_size for memory in self._own.values())
