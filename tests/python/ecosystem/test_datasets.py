"""The digest of a Hugging Face dataset depends on its samples, not on how they were computed."""

from __future__ import annotations

import importlib
import random

import numpy
import pytest
from hora.data.dataset_digest import dataset_digest
from regression import needs
from torch.utils.data import Subset

pytestmark = [pytest.mark.full, needs("datasets")]

COLUMNS = {
    "integers": list(range(100)),
    "floats": [index / 7 for index in range(100)],
    "text": [f"review {index}" if index % 9 else None for index in range(100)],
    "tokens": [[index] * (index % 40) for index in range(100)],
    "matrices": [[[index / 3, 1.0]] * 2 for index in range(100)],
}


@pytest.fixture
def datasets():
    return importlib.import_module("datasets")


@pytest.mark.parametrize("column", COLUMNS)
def test_digest_depends_on_the_split(datasets, column):
    def digest(seed):
        dataset = datasets.Dataset.from_dict({column: COLUMNS[column]})
        training = dataset.train_test_split(test_size=20, seed=seed)["train"]
        assert dataset_digest(training.flatten_indices()) == dataset_digest(training)
        return dataset_digest(training)

    assert digest(0) == digest(0) != digest(1)


def test_digest_ignores_fingerprints_storage_and_the_order_of_columns(datasets, tmp_path):
    dataset = datasets.Dataset.from_dict(COLUMNS)
    dataset.save_to_disk(tmp_path, num_shards=3)
    equal = [
        dataset.map(lambda row: row, new_fingerprint="other"),
        datasets.load_from_disk(tmp_path),
        dataset.select_columns(sorted(COLUMNS)),
        dataset.with_format("torch"),
    ]
    assert set(map(dataset_digest, equal)) == {dataset_digest(dataset)}


def test_digest_ignores_the_folder_of_files_and_decodes_no_image(datasets):
    def digest(folder):
        paths = [f"{folder}/{index}.png" for index in range(10)]
        dataset = datasets.Dataset.from_dict({"path": paths, "image": paths})
        return dataset_digest(dataset.cast_column("image", datasets.Image()))

    assert digest("/first/cache") == digest("/second")


def test_digest_leaves_the_transform_and_the_generators_alone(datasets):
    def states():
        return random.getstate(), str(numpy.random.get_state())

    dataset = datasets.Dataset.from_dict(COLUMNS)
    dataset.set_transform(lambda rows: {"noise": [random.random()]})
    before = states()
    dataset_digest(dataset)
    assert states() == before
    assert list(dataset[0]) == ["noise"]


def test_digest_calls_no_method_of_a_subclass(datasets):
    calls = []

    class WithLabels(datasets.Dataset):
        def __getitem__(self, index):
            calls.append(index)
            sample = super().__getitem__(index)
            sample["labels"] = sample["tokens"]
            return sample

        def set_format(self, *arguments):
            calls.append(arguments)

    plain = datasets.Dataset.from_dict(COLUMNS)
    assert dataset_digest(WithLabels(plain.data)) == dataset_digest(plain)
    assert not calls


def test_digest_reads_the_indices_of_a_series_by_position():
    series = importlib.import_module("pandas").Series([7, 3, 5], index=[10, 11, 12])
    assert dataset_digest(Subset(range(9), series)) == dataset_digest(Subset(range(9), [7, 3, 5]))


def test_digest_accepts_an_empty_dataset(datasets):
    assert dataset_digest(datasets.Dataset.from_dict({"label": []}))
