"""Loaders and samplers warn if the ranks have different datasets, and only then."""

from __future__ import annotations

import pytest
import torch
from torch.utils.data import ConcatDataset, DataLoader, Dataset, Subset, TensorDataset, random_split

pytestmark = [pytest.mark.once, pytest.mark.filterwarnings("error::RuntimeWarning")]

MESSAGE = (
    "ranks 0 and 1 have different datasets.*torch.manual_seed.*numpy.random.seed.* random.seed"
    ".*set of strings.*PYTHONHASHSEED=0"
)


class Transformed(Dataset):
    def __init__(self, samples):
        self.samples = samples

    def __len__(self):
        return len(self.samples)

    def __getitem__(self, index):
        return 2 * self.samples[index]


def split(seed, lengths=(16, 16)):
    return random_split(torch.arange(32), lengths, torch.Generator().manual_seed(seed))


def train(hvd, loader):
    for _ in loader:
        hvd.barrier()  # stands for the reduction of a step


def assert_warns_once(hvd, loader):
    with pytest.warns(RuntimeWarning, match=MESSAGE) as caught:
        train(hvd, loader)
    assert [each.filename for each in caught] == [__file__]
    train(hvd, loader)


def test_unseeded_split_is_reported_on_both_ranks(hvd):
    training, _ = split(hvd.rank())
    assert_warns_once(hvd, hvd.DistributedDataLoader(training, 2))


def test_split_of_tensors_is_reported(hvd):
    training, _ = split(hvd.rank())
    assert_warns_once(hvd, hvd.DistributedDataLoader(TensorDataset(training[:] / 32), 2))


def test_files_that_the_hosts_list_in_different_orders_are_reported(hvd):
    names = ["a.jpg", "b.jpg", "c.jpg", "d.jpg"][:: -1 if hvd.rank() else 1]
    with pytest.warns(RuntimeWarning, match=r"different datasets.*os\.listdir or glob"):
        train(hvd, hvd.wrap_loader(DataLoader(Transformed(names), 4)))


def test_different_lengths_are_reported(hvd):
    assert_warns_once(hvd, hvd.DistributedDataLoader(range(15 + hvd.rank()), 2))


def test_each_length_at_one_position_is_compared(hvd):
    datasets = range(8), split(hvd.rank())[0]
    equal, different = (hvd.DistributedDataLoader(dataset, 2) for dataset in datasets)
    train(hvd, equal)
    assert_warns_once(hvd, different)


def test_subset_in_other_datasets_is_reported(hvd):
    training, _ = split(hvd.rank())
    nested = ConcatDataset([torch.arange(4), Transformed(Subset(training, range(8)))])
    assert_warns_once(hvd, hvd.DistributedDataLoader(nested, 2))


def test_balanced_loader_that_reads_ahead_reports_the_split(hvd):
    training, _ = split(hvd.rank())
    assert_warns_once(hvd, hvd.DistributedDataLoader(training, 2, balance=True, read_ahead=1))


def test_sampler_reports_the_split_on_the_later_rank(hvd):
    training, _ = split(hvd.rank())
    loader = DataLoader(training, 2, sampler=hvd.elastic.ElasticSampler(training))
    if hvd.rank() == 0:
        list(loader)
    hvd.barrier()
    if hvd.rank() == 1:
        with pytest.warns(RuntimeWarning, match=MESSAGE):
            list(loader)
    hvd.barrier()


def test_equal_indices_of_different_types_are_accepted(hvd):
    indices = torch.arange(16) if hvd.rank() else list(range(16))
    train(hvd, hvd.DistributedDataLoader(Subset(torch.arange(32), indices), 2))


def test_indices_may_be_broadcast_after_the_loader_was_created(hvd):
    training, _ = split(hvd.rank())
    loader = hvd.DistributedDataLoader(training, 2)
    training.indices = hvd.broadcast_object(training.indices, root_rank=0)
    train(hvd, loader)


def test_one_rank_may_create_and_iterate_loaders_alone(hvd):
    def make_loader(subset):
        return hvd.DistributedDataLoader(subset, 2)

    training, validation = split(0)
    if hvd.rank() == 1:
        assert len(list(make_loader(validation))) == 4
    loader = make_loader(training)
    if hvd.rank() == 0:
        next(iter(loader))
    train(hvd, loader)


def test_sampler_of_one_rank_may_have_its_own_subset(hvd):
    training, _ = split(hvd.rank())
    train(hvd, hvd.DistributedSampler(training, num_replicas=1, rank=0))


def test_new_group_compares_again(hvd):
    training, _ = split(0)
    loader = hvd.DistributedDataLoader(training, 2)
    train(hvd, loader)
    hvd.shutdown()
    hvd.init()
    training.indices = split(hvd.rank())[0].indices  # as if rank 1 were a new, unseeded process
    assert_warns_once(hvd, loader)


def test_rank_that_joins_in_a_later_fold_is_accepted(hvd):
    for fold in range(4):
        if fold == 2:
            hvd.shutdown()
            hvd.init()
        if hvd.rank() == 0 or fold >= 2:
            list(hvd.DistributedDataLoader(split(fold, (16 + fold // 2, 16 - fold // 2))[0], 2))
        hvd.barrier()
