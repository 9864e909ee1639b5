"""The inputs of the timed collectives: normal random values that every rank can compute.

The transport packs floats, so constants or small integers would need far fewer bytes than
gradients. It packs each block by itself, and gains nothing from the repetition of a long period.
This module does not import PyTorch, which would take long on the ranks of MPI.
"""

from __future__ import annotations

import numpy as np

PERIOD = 65_521  # a prime, so that a block shifted by a power of two has other values
TOLERANCE = 1e-4  # of an element of a sum, whose order differs between the libraries


def input_of(rank: int, count: int) -> np.ndarray:
    """Returns the float32 input of a rank. A shorter input is a prefix of a longer one."""
    period = np.random.default_rng(rank).standard_normal(min(count, PERIOD), np.float32)
    return np.resize(period, count)


def sum_of_inputs(size: int, count: int) -> np.ndarray:
    """Returns the sum of the inputs of ``size`` ranks."""
    return np.resize(sum(input_of(rank, min(count, PERIOD)) for rank in range(size)), count)


def are_close(result: np.ndarray, expected: np.ndarray) -> bool:
    """Returns whether two arrays differ by at most the rounding errors of a sum."""
    return result.shape == expected.shape and bool(abs(result - expected).max() <= TOLERANCE)
