"""A new rank takes the job's batch size if it has divided its own by another number of ranks."""

from __future__ import annotations

import itertools
import warnings

import pytest
from hora.torch.elastic.state import batch_sizes
from torch.utils.data import DataLoader

pytestmark = pytest.mark.once

LENGTHS = itertools.count(241)  # the loader of an earlier test may still exist

LOADERS = {
    "loader": lambda hvd, data, size: hvd.DistributedDataLoader(data, size),
    "balance": lambda hvd, data, size: hvd.DistributedDataLoader(data, size, balance=True),
    "sampler": lambda hvd, data, size: DataLoader(
        data, size, sampler=hvd.elastic.ElasticSampler(data)
    ),
}


def sync(hvd, monkeypatch, old_size):
    """Synchronizes a state as if rank 1 had started in a group of ``old_size``, and rank 0 now."""
    history = batch_sizes._History(1, old_size) if hvd.rank() else batch_sizes._History()
    monkeypatch.setattr(batch_sizes, "_history", history)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        hvd.elastic.TorchState(epoch=0).sync()
    return [str(each.message) for each in caught]


@pytest.mark.parametrize("kind", LOADERS)
@pytest.mark.parametrize(("old_size", "old"), [(1, 61), (3, 20)])
def test_new_rank_takes_the_batch_size_of_the_job(hvd, monkeypatch, kind, old_size, old):
    loader = LOADERS[kind](hvd, range(next(LENGTHS)), old if hvd.rank() else 30)
    messages = sync(hvd, monkeypatch, old_size)
    assert len(next(iter(loader))) == old
    assert len(set(hvd.allgather_object(len(list(loader))))) == 1
    expected = f"rank 0 has joined with batch_size=30, but the other ranks have {old}"
    assert [expected in message for message in messages] == ([] if hvd.rank() else [True])


@pytest.mark.parametrize(("old_size", "old", "new"), [(2, 30, 20), (1, 16, 32), (1, 30, 5)])
def test_batch_sizes_that_differ_on_purpose_are_kept(hvd, monkeypatch, old_size, old, new):
    own = old if hvd.rank() else new
    loader = hvd.DistributedDataLoader(range(next(LENGTHS)), own)
    assert sync(hvd, monkeypatch, old_size) == []
    assert len(next(iter(loader))) == own


def test_loaders_that_a_reset_callback_has_replaced_are_kept(hvd, monkeypatch):
    data = range(next(LENGTHS))
    first_size = 60 if hvd.rank() else 30
    first, current = (hvd.DistributedDataLoader(data, size) for size in (first_size, 30))
    assert sync(hvd, monkeypatch, 1) == []
    assert (first.batch_size, current.batch_size) == (first_size, 30)
