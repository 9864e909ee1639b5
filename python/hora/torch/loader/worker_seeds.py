"""Gives the workers of a loader other random numbers on each rank."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import numpy
import torch
from torch.utils.data import DataLoader, get_worker_info

from hora import runtime
from hora.torch.generator_search import find_generators
from hora.torch.generators import derive_seed, generator_of, seed_generator


@contextmanager
def seeding_workers(loader: DataLoader[Any], key: object = None) -> Iterator[None]:
    """Encloses the creation of an iterator, and makes its workers' seeds depend on the rank.

    The loader draws one seed from the script's generator, as in the original script. With a
    ``key``, it derives the seed from the key instead. Rank 0 otherwise keeps the original seeds.
    """
    rank = runtime.rank()
    original = loader.generator, loader.worker_init_fn
    if key is None and rank and loader.num_workers:
        key = torch.empty((), dtype=torch.int64).random_(generator=loader.generator).item()
    if key is not None:
        device = torch.get_default_device()  # where PyTorch draws the seed
        loader.generator = torch.Generator(device).manual_seed(_derive_seed(key, rank))
    if rank:
        loader.worker_init_fn = partial(_initialize_worker, original[1], loader.collate_fn, rank)
    try:
        yield
    finally:
        loader.generator, loader.worker_init_fn = original


def _initialize_worker(
    initialize: Callable[[int], None] | None, collate_fn: object, rank: int, worker: int
) -> None:
    """Calls the script's function, which may set seeds that depend only on the worker's number."""
    if initialize is not None:
        initialize(worker)
        random.seed(_derive_seed(random.random(), rank))
        numpy.random.seed(_derive_seed(numpy.random.random(), rank) % 2**32)
        torch.manual_seed(_derive_seed(torch.initial_seed(), rank))
    info = get_worker_info()
    assert info is not None
    for each in find_generators((info.dataset, collate_fn)):
        if accessors := generator_of(each):  # generators with equal states remain equal
            seed_generator(each, derive_seed(accessors.get_state(), info.seed, rank))


def _derive_seed(key: object, rank: int) -> int:
    return random.Random(repr((key, rank))).getrandbits(63)
