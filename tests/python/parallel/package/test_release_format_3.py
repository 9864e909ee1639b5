"""State saved by commits b19366b5 and b0ea8637 loads, and training continues where it stopped."""

from __future__ import annotations

import gzip
import io
import pickle
import shutil

import pytest
import torch
from release_format_2.make import AFTER, BEFORE, train
from release_format_3 import make

pytestmark = pytest.mark.cpu_only("the data was saved on the CPU")


@pytest.fixture(autouse=True)
def _two_ranks(hvd):
    if hvd.size() != 2:
        pytest.skip("the data was saved for 2 ranks")


@pytest.fixture
def saved():
    return pickle.loads(gzip.decompress(make.sharded_file().read_bytes()))


def assert_equals_uninterrupted_run(hvd, model):
    expected, optimizer = make.make_training(hvd.AllReduce())
    train("allreduce", expected, optimizer, range(AFTER.stop))
    torch.testing.assert_close(model.state_dict(), expected.state_dict())


def test_pickled_sharded_update_continues_training(hvd, saved):
    model, optimizer = pickle.loads(saved["pickle"])
    assert isinstance(optimizer._strategy, hvd.ShardedUpdate)
    train("sharded", model, optimizer, AFTER)
    assert_equals_uninterrupted_run(hvd, model)


def test_state_dict_of_sharded_update_continues_training(hvd, saved):
    model, optimizer = make.make_training(hvd.ShardedUpdate())
    states = torch.load(io.BytesIO(saved["state_dicts"]), weights_only=True)
    model.load_state_dict(states[0])
    optimizer.load_state_dict(states[1])
    train("sharded", model, optimizer, AFTER)
    assert_equals_uninterrupted_run(hvd, model)


def test_sharded_update_resumes_from_keep_in_directory(hvd, tmp_path):
    state = make.make_sharded_state(shutil.copytree(make.SHARDED_DIRECTORY, tmp_path / "keep_in"))
    state.sync()
    assert state.step == BEFORE.stop
    make.train_sharded(state, AFTER.stop)
    assert_equals_uninterrupted_run(hvd, state.model)


@pytest.mark.filterwarnings("ignore:'set_vital'")
def test_stateful_loader_resumes_from_keep_in_directory(hvd, tmp_path):
    pytest.importorskip("torchdata")
    state = make.make_state(shutil.copytree(make.DIRECTORY, tmp_path / "keep_in"))
    remaining = hvd.elastic.run(lambda state: [batch.item() for batch in state.loader])(state)
    assert remaining == [4 + hvd.rank(), 6 + hvd.rank()]
    assert state.model.weight.item() == 7
