"""The digest of a dataset differs for different samples, and only for them."""

from __future__ import annotations

import random
from pathlib import Path

import numpy
import pytest
import torch
from hora.data.dataset_digest import dataset_digest
from torch.utils.data import ConcatDataset, Dataset, Subset, TensorDataset

pytestmark = [pytest.mark.torch_version, pytest.mark.torch_api]


class Wrapper(Dataset):
    def __init__(self, inner, length=100):
        self.inner, self.length = inner, length

    def __len__(self):
        return self.length

    def __getitem__(self, index):
        raise AssertionError("the digest must not load a sample")


def order(seed):
    return torch.randperm(120, generator=torch.Generator().manual_seed(seed))[:100]


def features(*shape):
    return torch.randn(120, *shape, generator=torch.Generator().manual_seed(0))


def with_missing_column(rows):
    return rows.index_fill(1, torch.tensor(0), torch.nan)


def files(seed, folder="data"):
    return [f"{folder}/{index}.jpg" for index in order(seed).tolist()]


SPLITS = {
    "length": lambda seed: range(100 + seed),
    "Subset": lambda seed: Subset(Wrapper(None), order(seed)),
    "integers": lambda seed: TensorDataset(order(seed)),
    "floats": lambda seed: TensorDataset(features(40)[order(seed)]),
    "missing values": lambda seed: TensorDataset(with_missing_column(features(4))[order(seed)]),
    "images": lambda seed: TensorDataset(features(3, 8, 8)[order(seed)].bfloat16()),
    "one-hot": lambda seed: TensorDataset(torch.eye(10)[order(seed) % 10]),
    "scale": lambda seed: TensorDataset(features(4) * (1 + seed)),
    "labels": lambda seed: TensorDataset(features(4)[:100], order(seed) > 60),
    "wrapper": lambda seed: Wrapper(TensorDataset(order(seed))),
    "Subset of tensors": lambda seed: Subset(TensorDataset(order(seed)), range(50)),
    "ConcatDataset": lambda seed: ConcatDataset([range(5), TensorDataset(order(seed))]),
    "file names": lambda seed: Wrapper(files(seed)),
    "array of file names": lambda seed: Wrapper(numpy.array(files(seed))),
    "paths with labels": lambda seed: Wrapper([(Path(name), 0) for name in files(seed)]),
    "Subset of files": lambda seed: Subset(Wrapper(files(seed)), range(50)),
    "list of files": files,
}


@pytest.mark.parametrize("make", SPLITS.values(), ids=SPLITS)
def test_digest_depends_on_the_split(make):
    assert dataset_digest(make(0)) == dataset_digest(make(0)) != dataset_digest(make(1))


def test_digest_ignores_rounding_and_memory_layout():
    rows = features(30) + 5
    exact = ((rows.double() - rows.double().mean(0)) / rows.double().std(0)).float()
    rounded = (rows - rows.mean(0)) / rows.std(0)
    assert not torch.equal(exact, rounded)
    column_major = rounded.T.contiguous().T
    assert dataset_digest(TensorDataset(exact)) == dataset_digest(TensorDataset(column_major))


def test_digest_ignores_the_cache_of_a_wrapper():
    caches = None, TensorDataset(order(0)[:10]), TensorDataset(order(1)[:10])
    assert len({dataset_digest(Wrapper(cache)) for cache in caches}) == 1


def test_digest_ignores_the_folder_of_files_and_lists_that_may_be_caches():
    assert dataset_digest(Wrapper(files(0, "/h1"))) == dataset_digest(Wrapper(files(0, "/h2/data")))
    for cache in files(0)[:10], files(0)[:10] + [None] * 90, [()] * 100:
        assert dataset_digest(Wrapper(cache)) == dataset_digest(Wrapper(None))


def test_digest_accepts_unusual_datasets():
    cyclic = Wrapper(None)
    cyclic.inner = cyclic
    tensors = [
        torch.ones(0, 3),
        torch.ones(3, 0),
        torch.eye(3).to_sparse(),
        torch.ones(3, device="meta"),
        torch.ones(3, dtype=torch.cfloat),
        torch.full((3,), torch.inf),
        torch.ones(3, requires_grad=True),
    ]
    for dataset in Dataset(), cyclic, Subset({"a": 1}, ["a"]), *map(TensorDataset, tensors):
        assert dataset_digest(dataset) == dataset_digest(dataset)


class Recorded:
    """A sequence of the script, which records the reads."""

    def __init__(self):
        self.reads = []

    def __len__(self):
        return 4

    def __getitem__(self, index):
        self.reads.append(index)
        return range(4)[index]


@pytest.mark.parametrize(
    ("kind", "name"), [(Subset, "indices"), (TensorDataset, "tensors"), (ConcatDataset, "datasets")]
)
def test_digest_accepts_subclasses_with_other_attributes_and_reads_none_of_their_items(kind, name):
    class Own(kind):
        def __init__(self, **attributes):
            vars(self).update(attributes)

        def __len__(self):
            return 4

    items = Recorded()
    for dataset in Own(), Own(**{name: None}), Own(**{name: items}):
        assert dataset_digest(dataset) == dataset_digest(range(4))
    assert not items.reads


def test_part_that_raises_leaves_the_other_parts_in_the_digest():
    class Closed(Dataset):
        def __len__(self):
            raise OSError("the file is closed")

    def digest(seed):
        dataset = Closed()
        dataset.first, dataset.second = Subset(range(9), ["a"]), Subset(range(120), order(seed))
        return dataset_digest(dataset)

    assert digest(0) == digest(0) != digest(1)


def test_digest_of_a_huge_dataset_reads_few_values():
    huge = TensorDataset(torch.ones(()).expand(10**9, 1000, 1000))
    assert dataset_digest(ConcatDataset([Subset(huge, range(10**9)), huge]))


def test_digest_draws_no_random_numbers():
    def states():
        return torch.get_rng_state().tolist(), random.getstate(), str(numpy.random.get_state())

    before = states()
    for make in SPLITS.values():
        dataset_digest(make(0))
    assert states() == before
