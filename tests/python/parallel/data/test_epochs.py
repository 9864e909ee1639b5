"""A loader follows its sampler's set_epoch, and warns if the ranks are in different epochs."""

from __future__ import annotations

import warnings

import pytest
import torch

pytestmark = pytest.mark.once


def warnings_of(hvd, batches):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        for _ in batches:
            hvd.allreduce(torch.ones(1))  # stands for the reduction of a step
    return "".join(hvd.allgather_object("".join(str(each.message) for each in caught)))


@pytest.mark.parametrize("balance", [False, True])
def test_set_epoch_of_the_sampler_selects_the_next_pass(hvd, balance):
    loader = hvd.DistributedDataLoader(range(16), 2, balance=balance)
    for requested, epoch in [(3, 3), (3, 3), (None, 4), (0, 0)]:
        if requested is not None:
            loader.sampler.set_epoch(requested)
        expected = torch.randperm(16, generator=torch.Generator().manual_seed(epoch)).view(4, 4)
        found = [set(hvd.allgather(batch).tolist()) for batch in loader]
        assert found == list(map(set, expected.tolist()))


def test_state_that_only_one_rank_loads_causes_one_warning(hvd):
    loader = hvd.DistributedDataLoader(range(16), 2)
    if hvd.rank() == 0:
        loader.load_state_dict({"epoch": 3})
        hvd.allreduce(torch.ones(1))  # the ranks may have submitted different numbers of operations
    hvd.join()
    message = warnings_of(hvd, loader)
    assert "of epoch 3" in message and "of epoch 0" in message
    assert message.count("on all ranks") == 1


@pytest.mark.parametrize("remedy", ["", "set_epoch", "no shuffling"])
def test_pass_of_one_rank_warns_only_if_it_changes_the_order(hvd, remedy):
    loader = hvd.DistributedDataLoader(range(16), 2, shuffle=remedy != "no shuffling")
    if hvd.rank() == 0:
        list(loader)
    if remedy == "set_epoch":
        loader.set_epoch(5)
    assert bool(warnings_of(hvd, loader)) == (not remedy)


def test_loaders_side_by_side_may_be_in_different_epochs(hvd):
    loaders = [hvd.DistributedDataLoader(range(16), 2) for _ in range(2)]
    loaders[1].set_epoch(7)
    assert not warnings_of(hvd, zip(*loaders, strict=True))
