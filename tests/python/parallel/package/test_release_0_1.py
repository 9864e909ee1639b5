"""State saved by release 0.1 loads, and training continues to the same parameters."""

from __future__ import annotations

import gzip
import pickle

import pytest
import torch
from release_0_1 import make

pytestmark = [pytest.mark.depends_on_size, pytest.mark.cpu_only("the data was saved on the CPU")]


@pytest.fixture(scope="module")
def first_rank(group):
    if not make.file_of(group).exists():
        pytest.skip(f"nothing was saved on {group.size()} ranks")
    process_set = make.first_rank(group)
    yield process_set
    group.remove_process_set(process_set)


@pytest.fixture(scope="module")
def saved(group, first_rank):
    return pickle.loads(gzip.decompress(make.file_of(group).read_bytes()))


def assert_continues(hvd, kind, model, optimizer, expected):
    make.train(hvd, kind, model, optimizer, make.AFTER)
    state = model.state_dict()
    assert state.keys() == expected.keys()
    # Adam's divisions and square roots may round differently on another processor.
    rtol = 2**-22 if make.KINDS[kind][0] is make.ADAM else 0.0
    torch.testing.assert_close(state, dict(expected), rtol=rtol, atol=0.0)


@pytest.mark.parametrize("kind", make.KINDS)
def test_pickled_optimizer_continues_training(hvd, saved, kind):
    model, optimizer = pickle.loads(saved[kind]["whole"])
    assert isinstance(optimizer, hvd.DistributedOptimizer)
    assert_continues(hvd, kind, model, optimizer, saved[kind]["after"])


@pytest.mark.parametrize("kind", make.KINDS)
def test_state_dicts_continue_training(hvd, saved, first_rank, kind):
    model, optimizer = make.model_and_optimizer(hvd, kind, first_rank)
    for target, state in zip(
        (model, optimizer), pickle.loads(saved[kind]["state_dicts"]), strict=True
    ):
        target.load_state_dict(state)
    assert_continues(hvd, kind, model, optimizer, saved[kind]["after"])
