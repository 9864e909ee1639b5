"""Checksums of tensors, which are computed on the device that holds the tensors."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import torch
from torch.nn.parameter import is_lazy

from hora import _core
from hora.torch.operations.tensor_lists import read_all

_WORDS = {1: torch.uint8, 2: torch.int16}  # by element size; larger elements are split into int32
_CHUNK_WORDS = 1 << 22  # limits the temporary memory to 64 MiB
_MODULUS = (1 << 32) - 5  # a prime, so that all bits of a sum count


def checksum(tensor: torch.Tensor) -> int:
    """Returns 32 bits that depend on the values; 0 for lazy, sparse and subclassed tensors."""
    return _finish_checksum(_start_checksum(tensor))


def gpu_checksum(tensors: Iterable[torch.Tensor]) -> int:
    """Returns one checksum of dense GPU tensors, with one wait and few launches for all of them."""
    total = Checksums(_concatenated_words(tensors)).total(wait=True)
    assert total is not None
    return total


class Checksums:
    """The checksums of several tensors. The constructor does not wait for the GPU.

    Attributes:
        host_total: The sum of the checksums on the host.
        gpu_total: That of the others, as a scalar on a GPU, if there are any.
    """

    def __init__(self, tensors: Iterable[torch.Tensor]) -> None:
        self._sums = [_start_checksum(tensor) for tensor in tensors]
        self.host_total = sum(each for each in self._sums if isinstance(each, int))
        self.gpu_total: torch.Tensor | None = None
        self._copied: torch.cuda.Event | None = None
        if on_gpu := [each for each in self._sums if isinstance(each, torch.Tensor)]:
            device = on_gpu[0].device
            self.gpu_total = (torch.stack([each.to(device) for each in on_gpu]) % _MODULUS).sum()
            self._copy = self.gpu_total.to("cpu", non_blocking=True)
            self._copied = torch.cuda.current_stream(device).record_event()

    def total(self, wait: bool) -> int | None:
        """Returns the sum of the checksums, or None if the GPU is busy and ``wait`` is false."""
        if self._copied is None:
            return self.host_total
        if wait:
            self._copied.synchronize()
        is_copied = self._copied.query()  # type: ignore[no-untyped-call]
        return self.host_total + int(self._copy) if is_copied else None

    def tolist(self) -> list[int]:
        """Returns each tensor's checksum. Waits for the GPU once."""
        on_gpu = iter(read_all([each for each in self._sums if isinstance(each, torch.Tensor)]))
        return [each if isinstance(each, int) else next(on_gpu) % _MODULUS for each in self._sums]


def _start_checksum(tensor: torch.Tensor) -> int | torch.Tensor:
    """Returns the CRC-32C or, on a GPU, a scalar with the sum of the words times their position."""
    if is_lazy(tensor) or tensor.layout is not torch.strided:
        return 0
    values = tensor.detach()
    if type(values) is not torch.Tensor:
        return 0
    if not values.is_cuda or values.numel() == 0:
        return _core.checksum([values.cpu().contiguous()])
    words = _words_of(values)
    count = words.numel()
    positions = torch.arange(1, min(count, _CHUNK_WORDS) + 1, device=words.device)
    total = (words[:_CHUNK_WORDS] * positions).sum()
    for start in range(_CHUNK_WORDS, count, _CHUNK_WORDS):
        total += (words[start : start + _CHUNK_WORDS] * positions[: count - start]).sum()
    return total


def _words_of(tensor: torch.Tensor) -> torch.Tensor:
    flat = tensor.resolve_conj().resolve_neg().contiguous().view(-1)
    return flat.as_strided(flat.shape, (1,)).view(_WORDS.get(flat.element_size(), torch.int32))


def _concatenated_words(tensors: Iterable[torch.Tensor]) -> Iterator[torch.Tensor]:
    """Yields the words of consecutive tensors, in parts that are one tensor or fit in a chunk."""
    parts: list[torch.Tensor] = []
    count = 0
    for words in map(_words_of, tensors):
        if parts and count + len(words) > _CHUNK_WORDS:
            yield torch.cat(parts) if len(parts) > 1 else parts[0]
            parts = []
            count = 0
        parts.append(words)
        count += len(words)
    if parts:
        yield torch.cat(parts) if len(parts) > 1 else parts[0]


def _finish_checksum(started: int | torch.Tensor) -> int:
    return started if isinstance(started, int) else int(started) % _MODULUS
