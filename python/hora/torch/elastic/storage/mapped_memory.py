"""A memory-mapped file with tensor views."""

from __future__ import annotations

import mmap
import os
import weakref

import torch

from hora import _core

_ALIGNMENT = 64
_NONTEMPORAL_MIN_BYTES = 1 << 16


def aligned(size: int) -> int:
    """Rounds a size up to the alignment of tensors."""
    return -(-size // _ALIGNMENT) * _ALIGNMENT


def copy_nontemporal(destination: torch.Tensor, tensor: torch.Tensor) -> None:
    """Copies a tensor to memory that will not be read soon, bypassing the caches if large."""
    is_large = destination.nbytes >= _NONTEMPORAL_MIN_BYTES
    if not (is_large and _core.copy_nontemporal(destination, tensor)):
        destination.copy_(tensor.detach())


class MappedMemory:
    """Owns and maps a file that other processes may also map and extend. Not thread-safe."""

    def __init__(self, fd: int, min_size: int) -> None:
        """Reserves the first ``min_size`` bytes. Existing content is kept; new bytes are zero."""
        self._fd = fd
        weakref.finalize(self, os.close, fd).atexit = False  # exit handlers may still commit
        self._reserved: list[tuple[int, int]] = []
        self.reserve(0, min_size)

    def reserve(self, begin: int, end: int) -> None:
        """Allocates a range, so that lack of memory is an OSError now and not a SIGBUS later."""
        if any(first <= begin and end <= last for first, last in self._reserved):
            return
        os.posix_fallocate(self._fd, begin, end - begin)
        others = [span for span in self._reserved if span[0] < begin or span[1] > end]
        self._reserved = [*others, (begin, end)]
        self._map()

    def has_size(self, end: int) -> bool:
        """Returns whether the file has at least ``end`` bytes, remapping it if it has grown."""
        if end > len(self.bytes):
            self._map()
        return end <= len(self.bytes)

    def truncate(self, end: int) -> None:
        """Frees the bytes from ``end`` on. No other process may be using the file."""
        os.ftruncate(self._fd, end)
        self._reserved = [(0, end)]
        self._map()

    def view(self, position: int, dtype: torch.dtype, shape: tuple[int, ...]) -> torch.Tensor:
        """Returns a temporary tensor view of the mapping."""
        count = torch.Size(shape).numel() * dtype.itemsize
        if not count:
            return torch.empty(shape, dtype=dtype)
        return self._flat[position : position + count].view(dtype).view(shape)

    def _map(self) -> None:
        self.bytes = mmap.mmap(self._fd, 0)
        self._flat = torch.frombuffer(self.bytes, dtype=torch.uint8)
