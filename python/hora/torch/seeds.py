"""Seeding of the global random number generators."""

from __future__ import annotations

import numbers
import random

import torch

from hora.errors import UsageError

__all__ = ["set_seed"]

_SEED_LIMIT = 1 << 32  # NumPy accepts no larger seed


def set_seed(seed: int) -> None:
    """Seeds the global generators of ``random``, NumPy and PyTorch, including those of GPUs.

    Call it with the same seed on all ranks, before the script splits its data or creates a model.
    The ranks then draw the numbers of a single process with that seed. The call does not
    communicate, and also works before ``init()``. It does not affect a generator that the script
    creates, such as ``numpy.random.default_rng()``.

    Raises:
        UsageError: ``seed`` is not an integer from 0 to 2**32 - 1.
    """
    import numpy

    if not isinstance(seed, numbers.Integral) or not 0 <= seed < _SEED_LIMIT:
        raise UsageError(
            f"set_seed: the seed must be an integer from 0 to {_SEED_LIMIT - 1}, got {seed!r}"
        )
    random.seed(int(seed))
    numpy.random.seed(int(seed))
    torch.manual_seed(int(seed))
