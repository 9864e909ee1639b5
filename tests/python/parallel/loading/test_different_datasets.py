"""``parallel_loader`` raises if the datasets differ, and accepts what only a host changes."""

from __future__ import annotations

import os
import random
from pathlib import Path
from types import SimpleNamespace

import numpy
import pytest
import torch
from support.training.parallel_loading import fork_workers
from torch.utils.data import DataLoader, Dataset, TensorDataset, random_split

pytestmark = [pytest.mark.once, pytest.mark.torch_version, pytest.mark.ranks(2)]


class Files(Dataset):
    """The names of the files differ between the ranks, and so do the digests."""

    def __init__(self, rank, load):
        self.names, self.load = [f"host{rank}-{each}.png" for each in range(8)], load
        self.processes = []

    def __len__(self):
        return len(self.names)

    def __getitem__(self, index):
        self.processes.append(os.getpid())
        return self.names[index], self.load(index)


@pytest.mark.parametrize("workers", [0, 1])
def test_unseeded_split_raises_until_the_script_sets_the_seed(hvd, workers):
    def split():
        part, _ = random_split(TensorDataset(torch.arange(100)), [80, 20])
        hvd.set_seed(0)
        return iter(hvd.parallel_loader(DataLoader(part, 8, True, **fork_workers(workers))))

    torch.manual_seed(hvd.rank())
    batches = split()
    for _ in range(2):
        with pytest.raises(hvd.MismatchError, match=r"dataset\[0\]\[0\] has other.*hvd.set_seed"):
            next(batches)
    assert len(torch.cat([each for (each,) in split()]).unique()) == 80


@pytest.mark.parametrize(
    "load",
    [
        lambda rank, index: 1000 + index + rank,
        lambda rank, index: float(rank * index),
        lambda rank, _: numpy.full((2, 2), 100 + 50 * rank, numpy.uint8),
        lambda rank, _: {"tokens": torch.ones(1 + rank), "noise": random.SystemRandom().random()},
        lambda rank, _: SimpleNamespace(edges=torch.tensor([rank])),
        lambda rank, _: torch.rand(3) + rank,
    ],
    ids=["label", "later sample", "image", "beside noise", "object", "augmented"],
)
def test_different_numbers_raise(hvd, load):
    dataset = Files(hvd.rank(), lambda index: load(hvd.rank(), index))
    with pytest.raises(hvd.MismatchError, match="the dataset differs between the ranks"):
        next(iter(hvd.parallel_loader(DataLoader(dataset, 4, collate_fn=list))))


@pytest.mark.parametrize(
    "load",
    [
        lambda rank, _: [Path(f"/host{rank}"), numpy.array([str(rank)]), bytes(rank), None],
        lambda rank, index: torch.full((3,), index + 1e-7 * rank),
        lambda rank, _: numpy.full((2, 2), 128 + rank % 2, numpy.uint8),
        lambda *_: (torch.rand(2), random.random(), numpy.random.rand()),
        lambda *_: numpy.random.default_rng().random(2),
        lambda *_: torch.tensor([torch.nan, torch.inf]),
        lambda rank, _: {f"host{rank}": rank},
    ],
    ids=["paths", "rounding", "decoder", "augmented", "unseeded", "not finite", "keys"],
)
def test_differences_that_a_host_may_cause_are_accepted(hvd, load):
    dataset = Files(hvd.rank(), lambda index: load(hvd.rank(), index))
    assert list(map(len, hvd.parallel_loader(DataLoader(dataset, 4, collate_fn=list)))) == [4, 4]


@pytest.mark.parametrize("workers", [0, 1])
def test_check_changes_neither_the_batches_nor_the_generators(hvd, workers):
    def read(rank):
        hvd.set_seed(0)
        dataset = Files(rank, lambda _: random.random())
        loader = hvd.parallel_loader(DataLoader(dataset, 4, True, **fork_workers(workers)))
        numbers = [each.tolist() for _ in range(2) for _, each in loader]
        assert not workers or os.getpid() not in dataset.processes
        return numbers, torch.rand(1).item(), random.random(), numpy.random.rand()

    assert read(hvd.rank()) == read(0)


def test_samples_are_compared_again_only_if_a_rank_has_a_new_loader(hvd):
    dataset = Files(hvd.rank(), int)
    loader, loads = hvd.parallel_loader(DataLoader(dataset, 4)), []
    for is_replaced in False, False, hvd.rank() == 1:
        loader = hvd.parallel_loader(loader) if is_replaced else loader
        dataset.processes.clear()
        assert [each.tolist() for _, each in loader] == [[0, 1, 2, 3], [4, 5, 6, 7]]
        loads.append(sum(hvd.allgather_object(len(dataset.processes))))
    assert loads[0] == loads[2] > loads[1] == len(dataset)


def test_sample_that_raises_on_one_rank_does_not_stop_the_check(hvd):
    dataset = Files(hvd.rank(), lambda index: 1 / (index or hvd.rank()))
    loader = hvd.parallel_loader(DataLoader(dataset, 4, sampler=range(1, 5)))
    assert [each.tolist() for _, each in loader] == [[1, 1 / 2, 1 / 3, 1 / 4]]
