"""What release 0.6 saved of a ``wrap_optimizer`` loads, and training continues where it stopped."""

from __future__ import annotations

import gzip
import io
import pickle

import hora.torch as hvd
import pytest
import torch
from release_0_6 import make
from release_format_2.make import AFTER, linear_loss, train

pytestmark = [
    pytest.mark.cpu_only("the data was saved on the CPU"),
    pytest.mark.parametrize("case", make.OPTIONS),
]


@pytest.fixture
def saved(case):
    if hvd.size() != 2:
        pytest.skip("the data was saved for 2 ranks")
    return pickle.loads(gzip.decompress(make.data_file().read_bytes()))[case]


def assert_continues_like_an_uninterrupted_run(case, model, optimizer):
    results = []
    runs = (model, optimizer, AFTER), (*make.make_training(case), range(AFTER.stop))
    for each_model, each_optimizer, steps in runs:
        train(case, each_model, each_optimizer, steps)
        each_model.zero_grad()
        for _ in range(each_optimizer.backward_passes_per_step):
            linear_loss(each_model, hvd.rank()).backward()  # averages the gradients
        results.append([(each, each.grad) for each in each_model.parameters()])
    torch.testing.assert_close(*results)


@pytest.mark.parametrize("wraps_again", [False, True])
def test_pickled_optimizer_continues_training(case, saved, wraps_again):
    model, optimizer = torch.load(io.BytesIO(saved["objects"]), weights_only=False)
    if wraps_again:
        optimizer = hvd.wrap_optimizer(optimizer, model, **make.OPTIONS[case])
    assert_continues_like_an_uninterrupted_run(case, model, optimizer)


def test_state_dict_continues_training(case, saved):
    model, optimizer = make.make_training(case)
    states = torch.load(io.BytesIO(saved["state_dicts"]), weights_only=True)
    model.load_state_dict(states[0])
    optimizer.load_state_dict(states[1])
    assert_continues_like_an_uninterrupted_run(case, model, optimizer)
