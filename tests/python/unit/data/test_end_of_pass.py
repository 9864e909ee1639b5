"""A loader that is saved at the end of a pass resumes like an uninterrupted one, or warns."""

from __future__ import annotations

import pickle
from contextlib import nullcontext
from itertools import islice

import pytest
import torch

pytestmark = [
    pytest.mark.torch_version,
    pytest.mark.torch_api,
    pytest.mark.filterwarnings("error::RuntimeWarning"),
]

EMPTY = r"this pass is empty.*no batch left in epoch 0.*set_epoch\(epoch\)"
NEXT_EPOCH = r"this pass starts epoch \d.*break in the last step.*set_epoch\(epoch\)"


@pytest.fixture
def make(hvd):
    def make(state=None, **options):
        loader = hvd.DistributedDataLoader(range(14), 4, **options)
        if state is not None:
            loader.load_state_dict(pickle.loads(pickle.dumps(state)))
        return loader

    return make


def with_for(loader):
    return [batch.tolist() for batch in loader]


def with_zip(loader):
    return [batch.tolist() for _, batch in zip(range(len(loader)), loader, strict=False)]


def with_next(loader):
    batches = iter(loader)
    return [next(batches).tolist() for _ in range(len(loader))]


def state_in_last_step(loader):
    return [loader.state_dict() for _ in loader][-1]


@pytest.mark.parametrize("read", [with_zip, with_next])
@pytest.mark.parametrize("options", [{}, {"drop_last": True}, {"balance": True}, {"read_ahead": 2}])
def test_loader_that_was_read_to_its_end_resumes_in_the_next_epoch(make, read, options):
    reference, state = make(**options), None
    for _ in range(3):
        loader = make(make(state, **options).state_dict(), **options)  # restarts twice
        with pytest.warns(RuntimeWarning, match=NEXT_EPOCH) if state else nullcontext():
            assert read(loader) == with_for(reference)
        state = loader.state_dict()


@pytest.mark.parametrize("read", [with_zip, with_next])
def test_epoch_after_a_resumed_remainder_is_complete(make, read):
    reference, loader = make(), make({"epoch": 0, "processed_num": 4})
    assert read(loader) == with_for(reference)[1:]
    assert read(loader) == with_for(reference)


def test_step_on_the_only_remaining_batch_ends_the_epoch_but_a_peek_does_not(hvd, make):
    reference, loader = make(), make({"epoch": 0, "processed_num": 12})
    next(iter(loader))
    for batch in islice(loader, 1):
        assert batch.tolist() == with_for(reference)[-1]
        hvd.allreduce(torch.ones(1))  # stands for the reduction of a step
    resumed = make(loader.state_dict())
    resumed.set_epoch(1)
    assert resumed.state_dict()["epoch"] == loader.state_dict()["epoch"]
    assert with_for(resumed) == with_zip(loader) == with_for(reference)


def test_commit_after_a_zipped_pass_resumes_in_the_next_epoch(hvd, make):
    reference, loaders = make(seed=1), [make(), make(seed=1)]
    state = hvd.elastic.TorchState(first=loaders[0], second=loaders[1])
    for _ in zip(*loaders, strict=False):
        state.commit()
    state.commit()
    next(iter(loaders[1]))
    state.restore()
    with_for(reference)
    assert with_for(loaders[1]) == with_for(reference)


@pytest.mark.parametrize("read", [with_for, with_next])
def test_state_from_the_last_step_resumes_with_one_empty_pass_and_a_warning(make, read):
    reference = make()
    loader = make(state_in_last_step(reference))
    with pytest.warns(RuntimeWarning, match=EMPTY) as caught:
        assert read(loader) == []
    assert [each.filename for each in caught] == [__file__]
    assert read(loader) == with_for(reference)


def test_state_from_an_exception_in_the_last_step_stays_in_its_epoch(make):
    loader = make()
    try:
        for batch in loader:
            if len(batch) < 4:
                raise TimeoutError
    except TimeoutError:
        state = loader.state_dict()
    assert state == state_in_last_step(make())


@pytest.mark.parametrize("through_sampler", [False, True])
def test_set_epoch_resumes_a_break_in_the_last_step_at_the_end_of_its_epoch(make, through_sampler):
    reference = make()
    with_zip(reference)
    loader = make(reference.state_dict())
    (loader.sampler if through_sampler else loader).set_epoch(0)
    assert len(loader) == 0
    assert with_for(loader) == []
    assert with_for(loader) == with_for(reference)


@pytest.mark.parametrize("through_sampler", [False, True])
def test_empty_pass_after_set_epoch_causes_no_warning(make, through_sampler):
    reference = make()
    loader = make(state_in_last_step(reference))
    passes = []
    for epoch in range(2):
        (loader.sampler if through_sampler else loader).set_epoch(epoch)
        passes.append(with_for(loader))
    assert passes == [[], with_for(reference)]


def test_set_epoch_resumes_a_state_with_an_open_iterator_in_the_next_epoch(make):
    reference = make()
    loader = make(state_in_last_step(reference))
    loader.set_epoch(1)
    assert with_next(loader) == with_for(reference)


def test_closing_an_iterator_from_before_a_load_changes_nothing(make):
    loader = make()
    batches = iter(loader)
    states = [loader.state_dict() for _ in islice(batches, 4)]
    loader.load_state_dict(states[-1])
    del batches
    assert loader.state_dict() == states[-1]


def test_sampler_warns_of_a_second_empty_pass(hvd):
    sampler = hvd.DistributedSampler(range(4))
    sampler.load_state_dict({"epoch": 0, "processed_num": 4})
    assert list(sampler) == []
    with pytest.warns(RuntimeWarning, match=r"is empty.*end of epoch 0.*set_epoch"):
        assert list(sampler) == []


def test_loop_that_takes_each_batch_from_a_new_iterator_warns_once(make):
    loader = make()
    with pytest.warns(RuntimeWarning, match=r"next\(iter\(loader\)\).*wrap_loader") as caught:
        batches = {tuple(next(iter(loader)).tolist()) for _ in range(30)}
    assert [each.filename for each in caught] == [__file__]
    assert len(batches) == 1


def test_new_iterator_in_each_step_of_another_loader_warns(hvd, make):
    loader = make()
    with pytest.warns(RuntimeWarning, match="wrap_loader"):
        _ = [next(iter(loader)) for _ in hvd.DistributedDataLoader(range(12))]


@pytest.mark.parametrize("case", ["own epochs", "other epochs", "set_epoch", "no shuffling"])
def test_harmless_peeks_do_not_warn(make, case):
    loader, other = make(shuffle=case != "no shuffling"), make()
    for epoch in range(12):
        if case == "set_epoch":
            loader.set_epoch(epoch)
        next(iter(loader))
        if case.endswith("epochs"):
            list(loader if case == "own epochs" else other)


def test_full_batch_may_come_from_a_new_iterator(hvd):
    loader = hvd.DistributedDataLoader(range(4), 4)
    for _ in range(12):
        assert sorted(next(iter(loader)).tolist()) == [0, 1, 2, 3]
