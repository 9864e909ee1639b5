"""Sharding of a dataset by DistributedSampler and DistributedDataLoader."""

from __future__ import annotations

from itertools import chain, islice

import pytest
import torch
from hora.errors import UsageError

pytestmark = [pytest.mark.torch_version, pytest.mark.torch_api]


def shards(hvd, count, size, epoch=0, **options):
    ranks = []
    for rank in range(size):
        sampler = hvd.DistributedSampler(range(count), size, rank, **options)
        sampler.set_epoch(epoch)
        ranks.append(list(sampler))
        assert len(ranks[-1]) == len(sampler)
    return ranks


@pytest.mark.parametrize("count", [0, 1, 3, 8, 11, 12])
@pytest.mark.parametrize("size", [1, 2, 4, 5])
@pytest.mark.parametrize("shuffle", [True, False])
def test_shards_cover_every_sample(hvd, count, size, shuffle):
    padded = shards(hvd, count, size, shuffle=shuffle)
    assert len({len(samples) for samples in padded}) == 1
    assert set().union(*padded) == set(range(count))
    assert sum(map(len, padded)) < count + size

    dropped = list(chain(*shards(hvd, count, size, shuffle=shuffle, drop_last=True)))
    assert len(dropped) == len(set(dropped)) == count - count % size

    uneven = shards(hvd, count, size, shuffle=shuffle, even=False)
    assert sorted(chain(*uneven)) == list(range(count))
    assert max(map(len, uneven)) - min(map(len, uneven)) <= 1


def test_global_batches_do_not_depend_on_the_number_of_ranks(hvd):
    def global_batches(size):
        ranks = shards(hvd, 48, size, seed=5)
        share = 12 // size
        return [
            set().union(*(samples[k * share : (k + 1) * share] for samples in ranks))
            for k in range(4)
        ]

    assert global_batches(1) == global_batches(2) == global_batches(4)


def test_epochs_and_seeds_change_the_order(hvd):
    orders = [shards(hvd, 50, 1, epoch=e, seed=s)[0] for e, s in ((0, 0), (1, 0), (0, 9), (0, 0))]
    assert orders[0] == orders[3]
    assert orders[0] != orders[1] != orders[2]
    sampler = hvd.DistributedSampler(range(50), 1, 0)
    sampler.load_state_dict({"epoch": 1, "seed": 0})
    assert list(sampler) == orders[1]


def test_sampler_rejects_invalid_arguments(hvd):
    with pytest.raises(UsageError, match="rank=2 is not below num_replicas=2"):
        hvd.DistributedSampler(range(4), 2, 2)
    with pytest.raises(UsageError, match="no length"):
        hvd.DistributedSampler(iter([]), 2, 1)
    with pytest.raises(UsageError, match="even"):
        hvd.DistributedSampler(range(4), 2, 1, drop_last=True, even=False)


def test_the_loader_counts_epochs(hvd, set_topology):
    set_topology(0, 2)
    loader = hvd.DistributedDataLoader(torch.arange(10), batch_size=2, seed=1)
    first, second = ([batch.tolist() for batch in loader] for _ in range(2))
    assert len(loader) == len(first) == 3
    assert sum(map(len, first)) == 5
    assert first != second
    loader.set_epoch(0)
    assert [batch.tolist() for batch in loader] == first
    assert [batch.tolist() for batch in loader] == second
    full = hvd.DistributedDataLoader(torch.arange(10), batch_size=2, drop_last=True, num_workers=1)
    assert [len(batch) for batch in full] == [2, 2]


def test_peek_at_the_first_batch_does_not_advance_the_epoch(hvd):
    peeked, other = (hvd.DistributedDataLoader(torch.arange(20), batch_size=4) for _ in range(2))
    for _ in range(3):
        next(iter(peeked))
        orders = [[batch.tolist() for batch in loader] for loader in (peeked, other)]
        assert orders[0] == orders[1]


def test_abandoned_and_single_batch_passes_advance_the_epoch(hvd):
    for batch_size in (4, 20):
        loader = hvd.DistributedDataLoader(torch.arange(20), batch_size=batch_size)
        first, second = (torch.cat(list(islice(loader, 2))).tolist() for _ in range(2))
        assert first != second


def test_loader_rejects_invalid_arguments(hvd):
    class Stream(torch.utils.data.IterableDataset):
        def __iter__(self):
            return iter(range(3))

    with pytest.raises(UsageError, match=r"Stream is an iterable.*wrap_loader.*Sharded streams"):
        hvd.DistributedDataLoader(Stream())
    with pytest.raises(UsageError, match=r"batch_sampler is set.*wrap_loader"):
        hvd.DistributedDataLoader(torch.arange(3), batch_sampler=[[0]])
    with pytest.raises(UsageError, match=r"is a DataLoader, not a dataset.*wrap_loader"):
        hvd.DistributedDataLoader(torch.utils.data.DataLoader(range(3)))
