"""The anonymous in-memory files to which the ranks of a host commit their state."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping, Sequence

from hora._internal.memfd import memfd_create
from hora.membership.detect import MEMORY, STAGE_LOG

MemoryFds = Mapping[str, Sequence[int]]  # descriptors, by the variable that lists them


def all_fds(memory_fds: MemoryFds) -> list[int]:
    """Returns the descriptors of all variables, in order."""
    return [fd for descriptors in memory_fds.values() for fd in descriptors]


class CheckpointMemory:
    """Owns the files' descriptors, which keep the contents alive after a rank exits."""

    def __init__(self, ranks: Iterable[int]) -> None:
        """Creates the files for all ``ranks`` of the host. Raises OSError."""
        self._own: dict[int, int] = {}
        self._stages: dict[int, int] = {}
        for rank in ranks:
            self._add(rank)
        # Two files hold frozen parameters, and two more the other tensors that ranks share.
        # A host with one rank needs all four too, because it may gain slots.
        self._shared = [memfd_create("hora-copy") for _ in range(4)]

    def _add(self, rank: int) -> None:
        self._own[rank] = memfd_create("hora-snapshot")
        self._stages[rank] = memfd_create("hora-stages")

    def fds_for(self, rank: int) -> MemoryFds:
        """Returns the descriptors of the rank's own and shared commits, and of its stage log."""
        if rank not in self._own:  # the host has gained a slot
            self._add(rank)
        return {MEMORY: [self._own[rank], *self._shared], STAGE_LOG: [self._stages[rank]]}

    @property
    def is_used(self) -> bool:
        """Whether a rank has committed its state."""
        return any(os.fstat(memory).st_size for memory in self._own.values())
