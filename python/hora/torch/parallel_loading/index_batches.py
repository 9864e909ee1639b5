"""The batches of PyTorch's default samplers as arrays.

These samplers create a Python integer for each index of the whole batch, of which a rank needs only
its part. The functions here draw the same random numbers at the same batches, without that cost.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import numpy
import torch
from numpy.typing import NDArray
from torch.utils.data import BatchSampler, RandomSampler, SequentialSampler

Indices = NDArray[numpy.int64]


def array_batches(batches: Any) -> Iterator[Indices] | None:
    """Returns a pass over a batch sampler, or None unless it is one that ``DataLoader`` creates."""
    if not _is_original(batches, BatchSampler):
        return None
    sampler = batches.sampler
    is_shuffled = (
        _is_original(sampler, RandomSampler)
        and not sampler.replacement
        and sampler.num_samples == len(sampler.data_source) > 0
    )
    return _slices(batches) if is_shuffled or _is_original(sampler, SequentialSampler) else None


def _is_original(value: Any, kind: Any) -> bool:
    """Returns whether ``value`` has exactly this type, whose ``__iter__`` no one has replaced."""
    namespace = getattr(kind.__iter__, "__globals__", {})  # which functools.wraps does not copy
    return type(value) is kind and namespace.get("__name__") == kind.__module__


def _slices(batches: Any) -> Iterator[Indices]:
    sampler, start = batches.sampler, 0
    length = len(sampler.data_source)
    is_shuffled = type(sampler) is RandomSampler
    generator = sampler.generator if is_shuffled else None
    order = _permutation(length, generator) if is_shuffled else numpy.arange(length)
    while (end := start + batches.batch_size) <= length:
        yield order[start:end]
        start = end
    if generator is not None:  # RandomSampler draws a further permutation at its end
        _permutation(length, generator)
    if start < length and not batches.drop_last:
        yield order[start:]


def _permutation(length: int, generator: torch.Generator | None) -> Indices:
    if generator is None:
        seed = int(torch.empty((), dtype=torch.int64).random_().item())
        generator = torch.Generator().manual_seed(seed)
    return torch.randperm(length, generator=generator).numpy(force=True)
