"""``DistributedDataLoader`` yields the batches of release 0.6.0, and resumes what it has stored."""

from __future__ import annotations

import gzip
import pickle

import pytest
from release_0_6 import loaders

pytestmark = [pytest.mark.once, pytest.mark.filterwarnings("error")]


@pytest.fixture(scope="module")
def saved(group):
    if not loaders.data_file().exists():
        pytest.skip(f"no data was saved for {group.size()} ranks")
    return pickle.loads(gzip.decompress(loaders.data_file().read_bytes()))


@pytest.mark.parametrize("case", loaders.OPTIONS)
def test_loops_get_the_released_batches(hvd, saved, case):
    for loop, expected in saved[case]["batches"].items():
        assert loaders.read_epochs(loaders.make_loader(case), loop) == expected, loop


@pytest.mark.parametrize("case", loaders.OPTIONS)
def test_released_states_and_pickles_resume(hvd, saved, case):
    for resumption in saved[case]["resumptions"]:
        loader = loaders.make_loader(case)
        loader.load_state_dict(resumption["state"])
        assert loaders.read_epochs(loader) == resumption["batches"]
        assert loaders.read_epochs(pickle.loads(resumption["pickle"])) == resumption["batches"]
