"""A wrapped loader resumes what release 0.7.0 has stored, with the batches of the original."""

from __future__ import annotations

import gzip
import io
import pickle
import shutil

import pytest
import torch
from release_format_7 import loaders

pytestmark = [
    pytest.mark.once,
    pytest.mark.filterwarnings("error::RuntimeWarning"),
]

SAVED = pickle.loads(gzip.decompress(loaders.DATA_FILE.read_bytes()))


def read(loader):
    return [getattr(loader, "gather", torch.clone)(batch).tolist() for batch in loader]


def resumed(hvd, case, place):
    loader = hvd.wrap_loader(loaders.make_loader(case))
    loader.load_state_dict(torch.load(io.BytesIO(SAVED[case][place]), weights_only=True))
    return loader


@pytest.mark.parametrize("case", loaders.OPTIONS)
def test_state_from_within_an_epoch_yields_the_remaining_batches(hvd, case):
    expected = read(loaders.make_loader(case))[loaders.STOP :]
    assert read(resumed(hvd, case, "within")) == expected


@pytest.mark.parametrize("case", [case for case in loaders.OPTIONS if case != "global generator"])
def test_state_and_pickle_from_after_an_epoch_yield_the_next_epoch(hvd, case):
    original = loaders.make_loader(case)
    _, expected = read(original), read(original)
    assert read(resumed(hvd, case, "after")) == expected
    unpickled = pickle.loads(SAVED[case]["pickle"])
    assert read(unpickled) == expected
    assert sum(unpickled.sum(len(batch)) for batch in unpickled) == len(loaders.SAMPLES)


def test_commit_yields_the_remaining_batches(hvd, tmp_path):
    directory = hvd.broadcast_object(shutil.copytree(loaders.KEEP_IN, tmp_path / "commits"))
    expected = read(loaders.make_loader("NumPy indices"))[loaders.STOP :]
    assert loaders.read_with_commits(directory) == expected
