"""A file in memory as tensors."""

from __future__ import annotations

import mmap
import os

import torch

from hora import _core

__all__ = ["MappedMemory", "aligned", "put_away"]

_ALIGNMENT = 64
_PAST_CACHES_BYTES = 1 << 16


def aligned(size: int) -> int:
    """Where the next tensor may begin after so many bytes."""
    return -(-size // _ALIGNMENT) * _ALIGNMENT


def put_away(place: torch.Tensor, tensor: torch.Tensor) -> None:
    """Copies a tensor to a place of its dtype and shape that nobody will read soon."""
    if place.nbytes < _PAST_CACHES_BYTES or not _core.copy_past_caches(place, tensor):
        place.copy_(tensor.detach())


class MappedMemory:
    """Owns the descriptor of a file, of which it maps what is there. One thread.

    Other processes may map it as well, and make it longer.
    """

    def __init__(self, fd: int, least: int) -> None:
        """The first ``least`` bytes are there from the beginning: zeros, unless somebody wrote."""
        self._fd = fd
        self._reserved: list[tuple[int, int]] = []
        self.reserve(0, least)

    def reserve(self, begin: int, end: int) -> None:
        """Makes room. Raises OSError where there is too little memory, which later is a SIGBUS."""
        if any(first <= begin and end <= last for first, last in self._reserved):
            return
        os.posix_fallocate(self._fd, begin, end - begin)
        others = [one for one in self._reserved if one[0] < begin or one[1] > end]
        self._reserved = [*others, (begin, end)]
        self._map()

    def reaches(self, end: int) -> bool:
        """Whether somebody has made it so long."""
        if end > len(self.bytes):
            self._map()
        return end <= len(self.bytes)

    def cut(self, end: int) -> None:
        """Gives back what is behind. Nobody else may use the file."""
        os.ftruncate(self._fd, end)
        self._reserved = [(0, end)]
        self._map()

    def view(self, position: int, dtype: torch.dtype, shape: tuple[int, ...]) -> torch.Tensor:
        """A tensor over this memory, for a moment."""
        count = torch.Size(shape).numel() * dtype.itemsize
        if not count:
            return torch.empty(shape, dtype=dtype)
        return self._flat[position : position + count].view(dtype).view(shape)

    def _map(self) -> None:
        self.bytes = mmap.mmap(self._fd, 0)
        self._flat = torch.frombuffer(self.bytes, dtype=torch.uint8)
