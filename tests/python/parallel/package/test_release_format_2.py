"""State saved by commit df28220 loads, and training continues to the same result."""

from __future__ import annotations

import gzip
import io
import pickle
import shutil

import pytest
import torch
from release_format_2 import make

pytestmark = pytest.mark.cpu_only("the data was saved on the CPU")


@pytest.fixture(scope="module")
def saved(group):
    if not make.data_file().exists():
        pytest.skip(f"no data was saved for {group.size()} ranks")
    return pickle.loads(gzip.decompress(make.data_file().read_bytes()))


@pytest.fixture(scope="module")
def first_rank_set(group, saved):
    process_set = group.add_process_set([0])
    yield process_set
    group.remove_process_set(process_set)


def load_state_dicts(objects, data):
    states = torch.load(io.BytesIO(data), weights_only=True)
    for target, state in zip(objects, states, strict=True):
        target.load_state_dict(state)


def assert_same_result(case, model, expected):
    # These cases divide or take roots, which other processors may round differently.
    is_inexact = case.endswith("adam") or case in ("adasum", "power_sgd")
    tolerances = {"rtol": 1e-5, "atol": 1e-3} if is_inexact else {"rtol": 0.0, "atol": 0.0}
    torch.testing.assert_close(model.state_dict(), dict(expected), **tolerances)


@pytest.mark.usefixtures("servers", "first_rank_set")
@pytest.mark.parametrize("case", make.OPTIMIZERS)
def test_pickled_optimizer_continues_training(hvd, saved, case):
    model, optimizer = pickle.loads(saved[case]["pickle"])
    assert isinstance(optimizer, hvd.DistributedOptimizer)
    make.train(case, model, optimizer, make.AFTER)
    assert_same_result(case, model, saved[case]["result"])


@pytest.mark.usefixtures("servers")
@pytest.mark.parametrize("case", make.OPTIMIZERS)
def test_optimizer_state_dict_continues_training(hvd, saved, first_rank_set, case):
    training = make.make_training(case, first_rank_set)
    load_state_dicts(training, saved[case]["state_dicts"])
    make.train(case, *training, make.AFTER)
    assert_same_result(case, training[0], saved[case]["result"])


@pytest.mark.parametrize("case", make.LOADERS)
def test_pickled_sampler_or_loader_continues_the_epoch(hvd, saved, case):
    assert make.read_two_epochs(pickle.loads(saved[case]["pickle"])) == saved[case]["result"]


@pytest.mark.parametrize("case", make.LOADERS)
def test_sampler_or_loader_state_dict_continues_the_epoch(hvd, saved, case):
    loader = make.LOADERS[case]()
    loader.load_state_dict(torch.load(io.BytesIO(saved[case]["state_dict"]), weights_only=True))
    assert make.read_two_epochs(loader) == saved[case]["result"]


def test_pickled_async_loader_yields_its_batches(hvd, saved):
    loader = pickle.loads(saved["async_loader"]["pickle"])
    assert list(loader) == [0, 1, 2, 3, 4]
    loader.close_async_loader()


def test_pickled_shards_continue_training(hvd, saved):
    training = pickle.loads(saved["shards"]["pickle"])
    make.train_shards(*training, make.AFTER)
    assert_same_result("shards", training[0], saved["shards"]["result"])


def test_shards_state_dict_continues_training(hvd, saved):
    training = make.make_shards()
    load_state_dicts(training, saved["shards"]["state_dicts"])
    make.train_shards(*training, make.AFTER)
    assert_same_result("shards", training[0], saved["shards"]["result"])


def test_pickled_object_state_restores_its_last_commit(hvd, saved):
    state = pickle.loads(saved["object_state"]["pickle"])
    assert state.epoch == 3
    state.restore()
    state.on_reset()
    state.sync()
    state.commit()
    assert (state.epoch, state.history) == (2, ["first"])


def test_torch_state_resumes_from_keep_in_directory(hvd, saved, tmp_path):
    directory = shutil.copytree(make.DIRECTORY / "keep_in", tmp_path / "keep_in")
    state = make.make_torch_state(directory)
    assert state.step == make.BEFORE.stop
    parameters, *rest = make.train_torch_state(state, make.AFTER.stop)
    expected_parameters, *expected_rest = saved["torch_state"]["result"]
    torch.testing.assert_close(parameters, expected_parameters, rtol=0.0, atol=0.0)
    assert rest == expected_rest


def test_parameter_server_resumes_from_snapshot(hvd, saved, tmp_path):
    snapshot = shutil.copy(make.DIRECTORY / "server.snapshot", tmp_path)
    values = make.train_on_server(snapshot, make.AFTER)
    torch.testing.assert_close(values, saved["server"]["result"], rtol=1e-6, atol=1e-6)
