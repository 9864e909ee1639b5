"""DistributedDataLoader with read_ahead."""

from __future__ import annotations

import signal
import threading

import pytest
import torch
from hora.data.async_loader import read_ahead
from hora.errors import UsageError


class RangeDataset(torch.utils.data.Dataset):
    """A dataset that records the reading threads and raises at index ``broken``."""

    def __init__(self, count=20, broken=-1):
        self.count = count
        self.broken = broken
        self.readers = set()
        self.fifth = threading.Event()

    def __len__(self):
        return self.count

    def __getitem__(self, index):
        self.readers.add(threading.current_thread().name)
        if index == 5:
            self.fifth.set()
        if index == self.broken:
            raise OSError("disk gone")
        return index


def readers_left():
    return [thread for thread in threading.enumerate() if thread.name == "hora-loader"]


def test_the_reader_keeps_the_signal_mask_that_its_child_processes_inherit():
    def mask():
        yield signal.pthread_sigmask(signal.SIG_BLOCK, ())

    assert list(read_ahead(mask(), 1)) == list(mask())


def test_every_pass_has_the_same_batches(hvd):
    ahead, plain = (
        hvd.DistributedDataLoader(RangeDataset(), 3, seed=2, read_ahead=depth) for depth in (3, 0)
    )
    for _ in range(3):
        assert [batch.tolist() for batch in ahead] == [batch.tolist() for batch in plain]
        assert ahead.state_dict() == plain.state_dict()
    assert ahead.dataset.readers == {"hora-loader"}
    assert readers_left() == []


def test_prefetching_does_not_advance_the_saved_position(hvd):
    loader = hvd.DistributedDataLoader(RangeDataset(), 2, shuffle=False, read_ahead=2)
    for batch in loader:
        if batch.tolist() == [2, 3]:
            assert loader.dataset.fifth.wait(10)
            break
    assert readers_left() == []
    resumed = hvd.DistributedDataLoader(RangeDataset(), 4, shuffle=False, read_ahead=2)
    resumed.load_state_dict(loader.state_dict())
    assert torch.cat(list(resumed)).tolist() == list(range(4, 20))
    assert torch.cat(list(loader)).tolist() == list(range(20))


def test_dataset_error_is_raised_after_the_preceding_batches(hvd):
    loader = hvd.DistributedDataLoader(RangeDataset(broken=7), 2, shuffle=False, read_ahead=9)
    batches = iter(loader)
    assert [next(batches).tolist() for _ in range(3)] == [[0, 1], [2, 3], [4, 5]]
    with pytest.raises(OSError, match="disk gone"):
        next(batches)
    assert readers_left() == []


def test_batches_use_the_default_device_of_the_caller(hvd, monkeypatch):
    # Patched instead of set, because a loader generates its seed on the default device.
    monkeypatch.setattr(torch, "get_default_device", lambda: torch.device("meta"))
    loader = hvd.DistributedDataLoader(range(4), 2, read_ahead=1)
    assert {batch.device.type for batch in loader} == {"meta"}


def test_read_ahead_sets_the_prefetch_factor_of_workers(hvd):
    # The other start methods cannot pickle the dataset's event.
    loader = hvd.DistributedDataLoader(
        RangeDataset(), 5, num_workers=1, read_ahead=3, multiprocessing_context="fork"
    )
    assert loader.prefetch_factor == 3
    assert sorted(torch.cat(list(loader)).tolist()) == list(range(20))
    assert loader.dataset.readers == set()


@pytest.mark.parametrize("depth", [-1, 1.5, None])
def test_invalid_read_ahead_is_rejected(hvd, depth):
    with pytest.raises(UsageError, match="read_ahead"):
        hvd.DistributedDataLoader(RangeDataset(), read_ahead=depth)
