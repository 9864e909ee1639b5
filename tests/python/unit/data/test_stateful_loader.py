"""The samplers resume under torchdata's ``StatefulDataLoader`` like PyTorch's sampler."""

from __future__ import annotations

import pickle
from itertools import islice

import pytest
import torch

pytest.importorskip("torchdata")

from torchdata.stateful_dataloader import StatefulDataLoader

pytestmark = [
    pytest.mark.torch_version,
    pytest.mark.filterwarnings(
        "error::RuntimeWarning", "ignore:'set_vital'", "ignore:.*use of fork"
    ),
]

DATA = range(11)
WORKER = {"num_workers": 1, "multiprocessing_context": "fork"}


def values(batches):
    return [torch.as_tensor(batch).tolist() for batch in batches]


def train(make_sampler, stop, *, records=False, batch_size=2, **options):
    """Returns the batches of epochs 1 and 2, with a restart after ``stop`` of them."""

    def make_loader():
        return StatefulDataLoader(DATA, batch_size, sampler=make_sampler(), **options)

    loader, read, saved_epoch = make_loader(), [], 1
    loader.sampler.set_epoch(1)
    for batch in loader:
        read.append(batch)
        if records:
            loader.sampler.record(batch_size or 1)
        if len(read) == stop:
            break
    else:
        saved_epoch = 2
    state = pickle.loads(pickle.dumps(loader.state_dict()))
    loader = make_loader()
    loader.load_state_dict(state)
    for epoch in range(saved_epoch, 3):
        loader.sampler.set_epoch(epoch)
        read += list(loader)
    return values(read)


def expected(batch_size=2):
    sampler = torch.utils.data.DistributedSampler(DATA, 2, 1)
    read = []
    for epoch in 1, 2:
        sampler.set_epoch(epoch)
        read += values(torch.utils.data.DataLoader(DATA, batch_size, sampler=sampler))
    return read


@pytest.mark.parametrize("records", [False, True])
@pytest.mark.parametrize("batch_size", [2, None])
@pytest.mark.parametrize("is_elastic", [False, True])
def test_restart_after_any_batch_changes_no_batch(
    hvd, set_topology, is_elastic, batch_size, records
):
    set_topology(1, 2)
    kind = hvd.elastic.ElasticSampler if is_elastic else hvd.DistributedSampler
    for stop in range(1, 8):
        found = train(lambda: kind(DATA), stop, records=records, batch_size=batch_size)
        assert found == expected(batch_size)


@pytest.mark.parametrize(("stop", "is_persistent"), [(1, False), (None, False), (None, True)])
def test_prefetched_batches_are_not_skipped(hvd, stop, is_persistent):
    options = {**WORKER, "persistent_workers": is_persistent}
    assert train(lambda: hvd.DistributedSampler(DATA, 2, 1), stop, **options) == expected()


def test_position_is_valid_for_another_number_of_ranks(hvd):
    def make_loader(size, rank):
        sampler = hvd.DistributedSampler(DATA, size, rank, shuffle=False, even=False)
        return StatefulDataLoader(DATA, 2, sampler=sampler)

    saved = make_loader(2, 0)
    assert values(islice(saved, 1)) == [[0, 2]]
    loader = make_loader(3, 1)
    loader.load_state_dict(saved.state_dict())
    assert values(loader) == [[5, 8]]
    assert values(loader) == [[1, 4], [7, 10]]  # the position applies to one pass


@pytest.mark.parametrize("records", [False, True])
def test_torch_state_resumes_at_the_records_or_else_after_the_last_batch(hvd, records):
    sampler = hvd.elastic.ElasticSampler(DATA, shuffle=False)
    loader = StatefulDataLoader(DATA, 4, sampler=sampler)
    state = hvd.elastic.TorchState(loader=loader)
    batches = iter(loader)
    next(batches)
    if records:
        sampler.record(4)
    next(batches)
    state.commit()
    sampler.set_epoch(1)  # not committed
    state.restore()
    assert values(loader) == [[4, 5, 6, 7], [8, 9, 10]][0 if records else 1 :]
