"""The state of datasets and collators that a trainer's commit holds."""

from __future__ import annotations

import pickle
import random

import numpy
import pytest

torch = pytest.importorskip("torch")

from hora.recovery.loader_state import get_state, set_state  # noqa: E402
from torch.utils.data import DataLoader, Dataset, Subset  # noqa: E402


class Noise(Dataset):
    def __init__(self):
        self.first = numpy.random.default_rng(0)
        self.second = random.Random(0)

    def __getitem__(self, index):
        return self.first.random() + self.second.random()


class Masking:
    """Creates its generator in the first call, as the collators of Transformers do."""

    generator = None

    def __call__(self, items):
        self.generator = self.generator or torch.Generator().manual_seed(0)
        return items[0] + torch.rand((), generator=self.generator).item()


class Counting:
    def __init__(self):
        self.calls = 0
        self.inner = Masking()

    def __call__(self, items):
        self.calls += 1
        return self.inner(items) + self.calls


def test_wrapped_datasets_and_collators_continue_their_generators_and_counters():
    first, second = (DataLoader(Subset(Noise(), range(3)), collate_fn=Counting()) for _ in range(2))
    list(first)
    set_state([second], pickle.loads(pickle.dumps(get_state([first]))))
    assert list(second) == list(first)
