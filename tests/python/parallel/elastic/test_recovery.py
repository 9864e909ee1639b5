"""A job that recovers from a failure ends with the same bits as an uninterrupted job, on each rank.

No process is killed. The ranks abandon a step and form a new group. A replaced rank builds its
objects again, and keeps only the commit memory, as it does under horarun.
"""

from __future__ import annotations

import contextlib
import random
from collections import deque

import numpy as np
import pytest
import torch
from support.operations.rank_values import same_bits
from torch import nn
from torch.nn.utils import prune

pytestmark = [pytest.mark.ranks(2), pytest.mark.cpu_only("uses a CPU scaler and gradient views")]

SAMPLES = torch.randn(24, 4, generator=torch.Generator().manual_seed(0), device="cpu")
RATES = np.linspace(0.1, 0.01, 16, dtype=np.float32)


class Failure(Exception):
    """Stands for the error that a lost rank causes."""


class Net(nn.Module):
    """A model that changes everything that a forward pass can change."""

    def __init__(self):
        super().__init__()
        self.body = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(0.3))
        self.head = nn.Linear(8, 2)
        self.register_buffer("seen", torch.zeros(0))
        self.register_buffer("last", None, persistent=False)
        self.calls = 0

    def get_extra_state(self):
        return {"calls": np.int32(self.calls)}

    def set_extra_state(self, state):
        self.calls = int(state["calls"])

    def forward(self, batch):
        self.calls += 1
        shift = self.seen.sum() + (0 if self.last is None else self.last) + self.calls
        self.seen = torch.cat([self.seen, batch[0, :1]])
        self.last = batch.mean()
        return self.head(self.body(batch)) + shift / 100


class Training:
    """Two epochs of six backward passes. A step takes two passes, and each pass is committed."""

    def __init__(self, hvd, directory=None, **options):
        self.hvd = hvd
        torch.manual_seed(hvd.rank())
        random.seed(hvd.rank())
        np.random.seed(hvd.rank())
        self.model = Net()
        self.model.body.requires_grad_(False)
        self.gain = nn.Parameter(torch.ones(()))  # only the optimizer knows this parameter
        adam = torch.optim.Adam([*self.model.head.parameters(), self.gain])
        self.optimizer = hvd.DistributedOptimizer(adam, backward_passes_per_step=2, **options)
        is_scaled = not options.get("step_in_backward")
        self.scaler = torch.amp.GradScaler("cpu", growth_interval=2, enabled=is_scaled)
        self.sampler = hvd.elastic.ElasticSampler(SAMPLES)
        self.average = [torch.zeros(2)]
        self.noise = np.random.default_rng(0)
        self.state = hvd.elastic.TorchState(
            self.model,
            self.optimizer,
            scaler=self.scaler,
            sampler=self.sampler,
            noise=self.noise,
            average=self.average,
            losses=deque(maxlen=3),
            passes=np.int64(0),
            epoch=0,
        )
        if directory is not None:
            self.state.keep_in(directory, every=1)

    def run(self, failure=None):
        """Trains, and raises Failure at the point ``failure``: (passes, place in the step)."""
        state = self.state

        def reach(place):
            if failure == (state.passes, place):
                raise Failure

        state.sync()
        while state.epoch < 2:
            for batch in torch.utils.data.DataLoader(SAMPLES, 2, sampler=self.sampler):
                reach("start")
                self._change_structure()
                self._train(batch, reach)
                state.passes += 1
                self.sampler.record_batch(0, len(batch))
                state.commit()
            self.model.eval()
            reach("evaluation")
            self.model.train()
            state.epoch += 1
            self.sampler.set_epoch(state.epoch)
            state.commit()
        return self

    def _change_structure(self):
        if self.state.passes == 4:
            self.model.body.requires_grad_(True)
            self.optimizer.add_param_group({"params": list(self.model.body.parameters())})
            prune.l1_unstructured(self.model.head, "weight", 0.25)

    def _train(self, batch, reach):
        shift = random.random() + np.random.rand() + self.noise.random()
        loss = (self.gain * self.model(batch + shift)).square().mean()
        self.state.losses.append(loss.item())
        self.scaler.scale(loss).backward()
        reach("backward")
        if self.state.passes % 2:
            self.optimizer.param_groups[0]["lr"] = RATES[self.state.passes]
            self.scaler.step(self.optimizer)
            reach("step")
            self.scaler.update()
            self.optimizer.zero_grad()
            self.average[0].lerp_(self.model.head.bias.detach(), 0.5)

    def result(self):
        tensors = [*self.model.parameters(), *self.model.buffers(), self.gain, *self.average]
        flat = torch.cat([item.detach().flatten().double() for item in (*tensors, torch.rand(1))])
        values = self.state.losses, self.state.passes, self.optimizer.param_groups[0]["lr"]
        return flat, repr((values, self.scaler.state_dict(), self.model.calls))


@pytest.fixture(autouse=True)
def elastic(hvd, monkeypatch):
    if hvd.size() != 2:
        pytest.skip("the failure points assume two ranks")
    reinit(hvd)  # resets the optimizers' sequence numbers
    monkeypatch.setattr("hora.membership.detect.is_elastic", lambda: True)


def reinit(hvd):
    hvd.shutdown()
    hvd.init()


def recover(hvd, training, build):
    """Returns the training of this rank in a new group, in which rank 1 is a new process."""
    training.state.restore()
    reinit(hvd)
    if hvd.rank() == 0:
        training.state.on_reset()
        return training
    replacement = build()
    replacement.state._snapshot = training.state._snapshot
    return replacement


def assert_same(found, expected):
    assert found[1] == expected[1]
    assert same_bits(found[0], expected[0])


FAILURES = [(1, "backward"), (3, "step"), (4, "backward"), (6, "evaluation"), (9, "start")]
OPTIONS = {
    "default": lambda hvd: {},
    "views": lambda hvd: {"gradient_as_bucket_view": True, "overlap": True},
    "step_in_backward": lambda hvd: {"step_in_backward": True},
    "LocalSGD": lambda hvd: {"algorithm": hvd.LocalSGD(every=4)},
}


@pytest.mark.parametrize("options", OPTIONS)
def test_failures_do_not_change_the_result(hvd, options):
    def build():
        return Training(hvd, **OPTIONS[options](hvd))

    expected = build().run().result()
    reinit(hvd)
    training = build()
    for failure in FAILURES:
        with pytest.raises(Failure):
            training.run(failure)
        training = recover(hvd, training, build)
    assert_same(training.run().result(), expected)


@pytest.mark.parametrize("options", ["default", "LocalSGD"])
def test_restart_from_disk_does_not_change_the_result(hvd, tmp_path, options):
    directory = hvd.broadcast_object(tmp_path)
    expected = Training(hvd, **OPTIONS[options](hvd)).run().result()
    for failure in ((3, "start"), (7, "step"), None):
        reinit(hvd)
        training = Training(hvd, directory, **OPTIONS[options](hvd))
        with pytest.raises(Failure) if failure else contextlib.nullcontext():
            training.run(failure)
        training.state._on_exit()
    assert training.state._commits == 14
    assert_same(training.result(), expected)


@pytest.mark.filterwarnings("ignore:resuming from commit")
@pytest.mark.parametrize("options", ["views", "step_in_backward"])
def test_rank_without_a_commit_copies_a_peer_in_the_middle_of_a_step(hvd, options):
    training = Training(hvd, **OPTIONS[options](hvd))
    with pytest.raises(Failure):
        training.run((9, "backward"))
    training.state.restore()
    reinit(hvd)
    if hvd.rank() == 0:
        training = Training(hvd, **OPTIONS[options](hvd))
    else:
        training.state.on_reset()
    training.run()
    assert training.model.calls == 12
    named = dict(training.model.named_parameters(), gain=training.gain, mean=training.average[0])
    values = {name: item.tolist() for name, item in named.items()}
    assert all(other == values for other in hvd.allgather_object(values))


class Counter:
    """A model whose weight decreases by its gradient, 1 + rank, in each step."""

    def __init__(self, hvd, rate=1.0, **options):
        self.hvd = hvd
        self.model = nn.Linear(1, 1, bias=False)
        nn.init.constant_(self.model.weight, 100.0 * hvd.rank())
        sgd = torch.optim.SGD(self.model.parameters(), lr=rate)
        self.optimizer = hvd.DistributedOptimizer(sgd, self.model.named_parameters(), **options)
        self.state = hvd.elastic.TorchState(self.model, self.optimizer, step=0)

    def backward(self):
        self.optimizer.zero_grad()
        self.model(torch.tensor([1.0 + self.hvd.rank()])).sum().backward()

    def run(self, steps):
        while self.state.step < steps:
            self.backward()
            self.optimizer.step()
            self.state.step += 1
            self.state.commit()
        return self.model.weight.item()


def test_models_of_different_process_sets_stay_different(hvd):
    def add_sets():
        return [hvd.add_process_set([rank]) for rank in range(hvd.size())]

    training = Counter(hvd, process_set=add_sets()[hvd.rank()])
    training.state.sync()
    training.run(3)
    training.state.restore()
    reinit(hvd)
    add_sets()
    training.state.on_reset()
    training.state.sync()
    assert training.run(5) == 100 * hvd.rank() - 5 * (1 + hvd.rank())
    reinit(hvd)


def test_lost_model_of_a_process_set_is_an_error(hvd):
    def build():
        sets = [hvd.add_process_set([rank]) for rank in range(hvd.size())]
        return Counter(hvd, process_set=sets[hvd.rank()])

    training = build()
    training.state.sync()
    training.run(1)
    reinit(hvd)
    replacement = build()
    expected = (hvd.UsageError, r"trained on ranks \[1\], and none of them has the last commit")
    if hvd.rank() == 1:
        with pytest.raises(expected[0], match=expected[1]):
            replacement.state.sync()
        hvd.shutdown()
    else:
        with pytest.warns(UserWarning, match=r"without the rank-local state .* of ranks \[1\]"):
            training.state.on_reset()
        with pytest.raises(hvd.ShutDownError):
            training.state.sync()
    reinit(hvd)


def test_commit_between_backward_and_step_keeps_the_reduced_gradients(hvd):
    training = Counter(hvd)
    training.state.sync()
    training.backward()
    training.state.commit()
    training.optimizer.step()
    expected = training.model.weight.item()
    training = recover(hvd, training, lambda: Counter(hvd))
    training.state.sync()
    training.optimizer.step()
    assert training.model.weight.item() == expected == -(1 + hvd.size()) / 2


def test_commit_after_a_join_realigns_the_algorithm_when_it_is_restored(hvd):
    def train(*, fails):
        def build():
            return Counter(hvd, algorithm=hvd.LocalSGD(every=3))

        reinit(hvd)
        training = build()
        training.state.sync()
        training.run(2 if hvd.rank() else 4)
        hvd.join()
        training.state.step = 4
        training.state.commit()
        if fails:
            training = recover(hvd, training, build)
            training.state.sync()
        return training.run(9)

    assert train(fails=True) == train(fails=False)


def test_sync_during_training_restarts_the_exchanges_on_all_ranks(hvd):
    training = Counter(hvd, algorithm=hvd.Gossip("ring", overlap=True))
    training.state.sync()
    training.run(3)
    training.state.sync()
    assert len(set(hvd.allgather_object(training.model.weight.item()))) == 1
    training.run(6)
    training.optimizer.flush()
    assert len(set(hvd.allgather_object(training.model.weight.item()))) == 1


def test_reset_callbacks_run_once_on_every_rank_that_loads_the_commit(hvd):
    def build():
        training = Counter(hvd)

        def halve_rate():
            training.optimizer.param_groups[0]["lr"] /= 2

        training.state.register_reset_callbacks([halve_rate])
        return training

    training = build()
    training.state.sync()
    training.run(2)
    training = recover(hvd, training, build)
    training.state.sync()
    assert training.optimizer.param_groups[0]["lr"] == 0.5


def test_replacement_uses_the_automatically_selected_codec(hvd, monkeypatch):
    choices = [hvd.Int8()]  # a second selection would raise IndexError
    module = "hora.torch.optimizer.synchronizer"
    monkeypatch.setattr(f"{module}.fastest_codec", lambda _: choices.pop())
    training = Counter(hvd, compression="auto")
    training.state.sync()
    training.run(2)
    training = recover(hvd, training, lambda: Counter(hvd, compression="auto"))
    training.state.sync()
    training.run(4)
    assert isinstance(training.optimizer.compression, hvd.Int8)


def test_attribute_that_the_checkpoint_lacks_is_broadcast(hvd, tmp_path):
    directory = hvd.broadcast_object(tmp_path)
    state = hvd.elastic.TorchState(step=7)
    state.keep_in(directory, every=1)
    state.sync()
    state.commit()
    state._on_exit()
    state = hvd.elastic.TorchState(step=0, added=hvd.rank())
    state.keep_in(directory, strict=False)
    with pytest.warns(UserWarning, match=r"Missing in the checkpoint: \['added'\]"):
        state.sync()
    assert (state.step, state.added) == (7, 0)


def test_subclass_that_saves_more_resumes_from_the_newest_commit(hvd):
    """The subclass cannot return to the commit before, which all ranks hold."""

    class Extended(hvd.elastic.TorchState):
        def save(self):
            super().save()
            self.saved_step = self.step

    state = Extended(step=0)
    state.sync()
    state.step = 1
    state.commit()
    if hvd.rank() == 1:
        state._snapshot.undo()
    state.restore()
    reinit(hvd)
    with pytest.warns(UserWarning, match="ranks") if hvd.rank() == 0 else contextlib.nullcontext():
        state.on_reset()
    state.sync()
    assert state.step == 1


def test_first_sync_copies_arrays_in_place_and_keeps_the_options_of_a_rank(hvd):
    options = {"rank": hvd.rank()}
    center = torch.full((2,), hvd.rank())
    model = Net()
    model.calls = 5 + hvd.rank()
    state = hvd.elastic.TorchState(model, options=options, center=center)
    state.sync()
    assert (options, state.options) == ({"rank": hvd.rank()}, {"rank": 0})
    assert state.center is center
    assert (center.tolist(), model.calls) == ([0, 0], 5)
