"""The anonymous in-memory files to which the ranks of a host commit their state."""

from __future__ import annotations

import os
from collections.abc import Iterable


class CheckpointMemory:
    """Owns the files' descriptors, which keep the contents alive after a rank exits."""

    def __init__(self, ranks: Iterable[int]) -> None:
        """Creates the files for all ``ranks`` of the host. Raises OSError."""
        self._own = {rank: os.memfd_create("hora-snapshot") for rank in ranks}
        self._stages = {rank: os.memfd_create("hora-stages") for rank in self._own}
        # Two files hold frozen parameters, and two more the other tensors that ranks share.
        count = 4 if len(self._own) > 1 else 2
        self._shared = [os.memfd_create("hora-copy") for _ in range(count)]

    def fds_for(self, rank: int) -> list[int]:
        """Returns the descriptor of the rank's own file, the shared ones, and its stage log."""
        return [self._own[rank], *self._shared, self._stages[rank]]

    @property
    def is_used(self) -> bool:
        """Whether a rank has committed its state."""
        return any(os.fstat(memory).st_size for memory in self._own.values())
