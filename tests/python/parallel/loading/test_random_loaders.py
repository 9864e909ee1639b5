"""Random loaders have the batches and the weights of one process."""

from __future__ import annotations

import pickle

import pytest
from support.training import parallel_loading

pytestmark = [
    pytest.mark.cpu_only("tests/gpu repeats the random loaders"),
    pytest.mark.depends_on_size,
    pytest.mark.torch_version,
    pytest.mark.torch_api,
    pytest.mark.filterwarnings("error::RuntimeWarning"),
]


def test_random_datasets_containers_batch_sizes_and_workers(hvd):
    for seed in range(80):
        parallel_loading.check_seed(seed)


def test_divided_fields_with_random_masks_and_shares(hvd):
    for seed in range(30):
        parallel_loading.check_training(seed)


@pytest.mark.parametrize("workers", [0, 2])
def test_random_samples_depend_neither_on_ranks_nor_on_workers(hvd, workers):
    parallel_loading.check_noise(workers)


@pytest.mark.parametrize(("index", "workers"), [(0, 0), (7, 0), (11, 0), (6, 1)])
def test_damaged_sample_raises_on_all_ranks_and_can_be_skipped(hvd, index, workers):
    parallel_loading.check_damaged_sample(index, workers)


def test_plain_data_needs_no_pickle(hvd, monkeypatch):
    monkeypatch.setenv("HORA_NO_PICKLE", "1")
    for seed in range(20):
        parallel_loading.check_seed(seed, is_plain=True)
    monkeypatch.setattr(pickle, "loads", lambda *_: pytest.fail("a rank has loaded a pickle"))
    parallel_loading.check_damaged_sample(7)
