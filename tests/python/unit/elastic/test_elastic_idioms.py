"""Objects in a state keep their references, and ``set_epoch`` repeats no samples."""

from __future__ import annotations

import pytest
from hora.errors import HoraError

torch = pytest.importorskip("torch")

from torch import nn  # noqa: E402
from torch.nn.utils import prune  # noqa: E402


class Holder:
    def __init__(self, **values):
        vars(self).update(values)


class StorableHolder(Holder):
    def state_dict(self):
        return dict(vars(self))

    def load_state_dict(self, state):
        vars(self).update(state)


def make_parts(hvd):
    """Returns a model, its optimizer, and the objects that a script may refer to."""
    model = nn.Sequential(nn.Linear(2, 3), nn.BatchNorm1d(3))
    gain = nn.Parameter(torch.ones(1))
    inner = torch.optim.SGD([*model.parameters(), gain], lr=0.1)
    optimizer = hvd.DistributedOptimizer(inner)
    parts = [model, model[0], model[0].weight, model[1].running_mean, gain, optimizer, inner]
    return model, optimizer, parts


@pytest.mark.filterwarnings("ignore:keep_in. this state resumes")
@pytest.mark.parametrize("kind", [Holder, StorableHolder])
def test_object_keeps_its_references_and_views(hvd, tmp_path, kind):
    for run in range(2):  # the second run of a storable object resumes from disk
        model, optimizer, parts = make_parts(hvd)
        weight = model[0].weight
        views = [weight.data, weight.detach()[1:, 0]]
        holder = kind(parts=list(parts), views=views, copies={weight: torch.full((2,), run)})
        state = hvd.elastic.TorchState(model, optimizer, holder=holder)
        if kind is StorableHolder:
            state.keep_in(tmp_path, every=1)
        hvd.elastic.run(lambda state: state.commit())(state)
        holder.copies[weight] += 5
        state.restore()
        assert state.holder is holder
        assert list(map(id, holder.parts)) == list(map(id, parts))
        assert holder.copies[weight].tolist() == [run * (kind is Holder)] * 2
        weight.data.copy_(torch.arange(6).view(3, 2))
        assert [view.tolist() for view in holder.views] == [weight.tolist(), [2, 4]]


def test_reference_follows_a_parameter_that_pruning_renames(hvd):
    model = nn.Linear(2, 2)
    holder = Holder(weight=model.weight)
    state = hvd.elastic.TorchState(model, holder=holder)
    prune.identity(model, "weight")
    state.restore()
    assert holder.weight is model.weight


def train_epochs(hvd, kind, failure, place):
    """Returns the samples of two calls, each of two epochs. The step ``failure`` fails once."""
    model = nn.Linear(1, 1)
    failures = [failure]
    if kind == "Shards":
        sampler = hvd.elastic.Shards(model, range(3), 1, batch_size=1)
        loader = torch.utils.data.DataLoader(range(3), batch_sampler=sampler)
    else:
        sampler = hvd.elastic.ElasticSampler(range(3))
        loader = torch.utils.data.DataLoader(range(3), sampler=sampler)
    state = hvd.elastic.TorchState(sampler=sampler, epoch=0, seen=[])

    def fail_if_due():
        if failures == [len(state.seen)]:
            raise HoraError(failures.pop())

    @hvd.elastic.run
    def train(state):
        while state.epoch < 2:
            if place != "end":
                sampler.set_epoch(state.epoch if place == "start" else 0)
            for batch in loader:
                fail_if_due()
                state.seen.append(batch.item())
                sampler.complete() if kind == "Shards" else sampler.record_batch(0, 1)
                model.zero_grad()
                state.commit()
            if state.epoch == 0:
                fail_if_due()  # the pass has ended, and the last commit is from its last step
            if place == "end":
                sampler.set_epoch(state.epoch)  # the finished epoch, as in Horovod's manual
            state.epoch += 1

    train(state)
    state.epoch = 0
    train(state)
    assert failure is None or not failures
    return state.seen


@pytest.mark.parametrize("kind", ["ElasticSampler", "Shards"])
@pytest.mark.parametrize("place", ["start", "constant", "end"])
def test_set_epoch_repeats_and_omits_no_samples(hvd, kind, place):
    expected = train_epochs(hvd, kind, None, place)
    assert [sorted(expected[first : first + 3]) for first in (0, 3, 6, 9)] == [[0, 1, 2]] * 4
    for failure in (1, 3, 4, 6, 7):
        assert train_epochs(hvd, kind, failure, place) == expected, failure
