"""Resuming an epoch in the middle, possibly with a different number of ranks."""

from __future__ import annotations

from collections import Counter
from itertools import chain, islice

import pytest
import torch
from torch.utils.data import DataLoader

pytestmark = [pytest.mark.torch_version, pytest.mark.torch_api]


def steps_of(samplers, batch_size, steps):
    """Reads and records ``steps`` batches on all ranks. Returns the samples and the state."""
    read = []
    batches = [iter(DataLoader(range(10**6), batch_size, sampler=sampler)) for sampler in samplers]
    for _ in range(steps):
        for sampler, rank in zip(samplers, batches, strict=True):
            read += next(rank, torch.tensor([])).tolist()
            sampler.record(batch_size)
    states = [sampler.state_dict() for sampler in samplers]
    assert all(state == states[0] for state in states)
    return read, states[0]


def test_every_sample_is_read_once_across_size_changes(hvd):
    for shuffle, *sizes in ((True, 4, 2, 4), (True, 1, 4, 3), (False, 5, 3, 1)):
        read = []
        state = {"epoch": 3, "seed": 7}
        for size, steps in zip(sizes, (2, 3, 20), strict=True):
            samplers = [
                hvd.DistributedSampler(range(53), size, rank, shuffle, even=False)
                for rank in range(size)
            ]
            for sampler in samplers:
                sampler.load_state_dict(state)
                sampler.set_epoch(3)  # as a loop over epochs does
            assert sum(map(len, samplers)) == 53 - len(read)
            new, state = steps_of(samplers, 3, steps)
            read += new
        assert sorted(read) == list(range(53))
        assert state == {"epoch": 3, "seed": 7, "processed_num": 53}


@pytest.mark.parametrize("exact", [True, False])
def test_sample_counts_match_the_weights_after_a_rank_is_lost(hvd, exact):
    weights = torch.arange(60) % 5
    options = {"weights": weights, "num_samples": int(weights.sum()), "exact": exact, "even": False}
    totals = Counter()
    state = {"epoch": 0, "seed": 5}
    for epoch, size, steps in (0, 4, 99), (1, 4, 4), (1, 3, 99), (2, 3, 99):
        samplers = [hvd.DistributedSampler(range(60), size, r, **options) for r in range(size)]
        for sampler in samplers:
            sampler.load_state_dict(state)
            sampler.set_epoch(epoch)
        read, state = steps_of(samplers, 5, steps)
        totals.update(map(int, read))
    assert totals.total() == 3 * weights.sum()
    assert totals.keys() <= set(weights.nonzero().flatten().tolist())
    off = [(totals[one] - 3 * weight) ** 2 / (3 * weight) for one, weight in enumerate(weights)]
    chi_squared = sum(one for one in off if one.isfinite())  # over 48 samples
    assert chi_squared == 0 if exact else 20 < chi_squared < 90


def test_fractional_weights_are_rounded_both_ways(hvd):
    weights = torch.tensor([0.5, 1.25, 0, 2.25])
    sampler = hvd.DistributedSampler(range(4), 1, 0, weights=weights, exact=True)
    totals: Counter[int] = Counter()
    for epoch in range(400):
        sampler.set_epoch(epoch)
        counts = torch.tensor(list(sampler)).bincount(minlength=4)
        assert ((counts - weights).abs() < 1).all()
        totals.update(list(sampler))
    assert all(abs(totals[one] - 400 * weight) < 30 for one, weight in enumerate(weights))


def test_remainder_is_padded_or_dropped(hvd):
    def left(**options):
        samplers = [hvd.DistributedSampler(range(20), 4, rank, **options) for rank in range(4)]
        for sampler in samplers:
            sampler.load_state_dict({"epoch": 0, "seed": 0, "processed_num": 10})
        read = [list(sampler) for sampler in samplers]
        assert [len(sampler) for sampler in samplers] == [len(samples) for samples in read]
        return sorted(chain(*read))

    assert left(shuffle=False) == [0, 1, *range(10, 20)]
    assert left(shuffle=False, drop_last=True) == list(range(10, 18))


def test_another_epoch_begins_with_its_first_sample(hvd):
    sampler = hvd.DistributedSampler(range(9), 1, 0, shuffle=False)
    sampler.load_state_dict({"epoch": 2, "processed_num": 6})
    assert list(sampler) == list(sampler) == [6, 7, 8]
    sampler.set_epoch(3)
    assert sampler.state_dict() == {"epoch": 3, "seed": 0, "processed_num": 0}
    assert list(sampler) == list(range(9))


def test_sampler_pickled_by_an_older_version_works(hvd):
    sampler = hvd.DistributedSampler(range(5), 1, 0, shuffle=False)
    old = hvd.DistributedSampler.__new__(hvd.DistributedSampler)
    names = "num_replicas", "rank", "dataset", "shuffle", "seed", "drop_last", "even", "epoch"
    old.__dict__.update({name: getattr(sampler, name) for name in names})
    assert list(old) == list(range(5))
    old.record(2)
    assert old.state_dict()["processed_num"] == 2


def test_loader_resumes_after_the_last_yielded_batch(hvd):
    def loader(batch_size, **options):
        return hvd.DistributedDataLoader(torch.arange(20), batch_size, seed=1, **options)

    whole = loader(4)
    first, second = (torch.cat(list(whole)).tolist() for _ in range(2))
    stopped = loader(4, num_workers=1)  # the worker prefetches
    read = torch.cat(list(islice(stopped, 3))).tolist()
    assert stopped.state_dict() == {"epoch": 0, "seed": 1, "processed_num": 12}

    resumed = loader(3)
    resumed.load_state_dict(stopped.state_dict())
    next(iter(resumed))  # a peek
    assert resumed.state_dict() == stopped.state_dict()
    assert len(resumed) == 3
    assert read + torch.cat(list(resumed)).tolist() == first
    assert resumed.state_dict() == {"epoch": 1, "seed": 1, "processed_num": 0}
    assert torch.cat(list(resumed)).tolist() == second


def test_loader_redistributes_the_remainder_over_the_current_ranks(hvd, set_topology):
    loader = hvd.DistributedDataLoader(torch.arange(24), 2, shuffle=False)
    state = {"epoch": 0, "seed": 0, "processed_num": 12}
    set_topology(1, 3)
    loader.load_state_dict(state)
    assert [batch.tolist() for batch in loader] == [[13, 16], [19, 22]]


def test_elastic_sampler_redistributes_the_remainder(hvd, set_topology):
    from hora.data import ElasticSampler

    sampler = ElasticSampler(range(24), seed=4)
    order = list(sampler)
    set_topology(1, 4)
    sampler.reset()
    assert list(sampler) == order[1::4]
    sampler.record_batch(0, 2)
    sampler.record_indices(list(sampler)[2:3])
    assert list(sampler) == order[1::4]  # until the group changes

    set_topology(0, 2)
    sampler.reset()
    assert (len(sampler), list(sampler)) == (6, order[12::2])
    saved = sampler.state_dict()
    sampler.set_epoch(0)  # a pass has run since the reset
    assert (sampler.processed_num, list(sampler)) == (0, order[::2])

    set_topology(2, 3)
    sampler.load_state_dict({name: saved[name] for name in ("epoch", "processed_num")})
    assert list(sampler) == order[14::3]


def test_sampler_without_an_explicit_rank_follows_the_group(hvd, set_topology):
    data = torch.arange(6)
    sampler, fixed = (
        hvd.DistributedSampler(data, *size_and_rank, shuffle=False)
        for size_and_rank in ((), (2, 0))
    )
    loader = hvd.DistributedDataLoader(data, 2, shuffle=False)
    set_topology(1, 3)
    assert list(sampler) == torch.cat(list(loader)).tolist() == [1, 4]
    assert list(fixed) == [0, 2, 4]


def test_committed_first_batch_is_not_treated_as_a_peek(hvd):
    loader = hvd.DistributedDataLoader(torch.arange(20), 4)
    for _ in loader:
        committed = loader.state_dict()
        break  # as when a rank joins
    assert loader.state_dict() == committed
    loader.set_epoch(7)
    assert loader.state_dict() == {"epoch": 7, "seed": 0, "processed_num": 0}


def test_peek_during_a_resumed_epoch_changes_nothing(hvd):
    loader = hvd.DistributedDataLoader(torch.arange(20), 4)
    loader.load_state_dict({"epoch": 0, "processed_num": 4})
    for done, _ in zip((8, 12, 16, 20), loader, strict=True):
        next(iter(loader))
        assert loader.state_dict() == {"epoch": 0, "seed": 0, "processed_num": done}
