"""The state of elastic training in one process: what it keeps, and when."""

from __future__ import annotations

import os

import pytest
from hora.errors import HoraError, UsageError

torch = pytest.importorskip("torch")

from hora.torch.elastic.replication import replica_rank  # noqa: E402
from hora.torch.elastic.snapshot import Snapshot  # noqa: E402


@pytest.fixture
def hvd():
    import hora.torch as hvd

    hvd.init()
    yield hvd
    hvd.shutdown()


def test_a_snapshot_holds_the_last_of_ever_larger_and_smaller_states():
    memory = os.memfd_create("test")
    snapshot = Snapshot(os.dup(memory))
    assert snapshot.number == 0
    for number, size in enumerate((3, 5000, 0, 100_000, 7, 100_000, 1), start=1):
        data = {
            "weights": torch.arange(size, dtype=torch.bfloat16),
            "list": [1, 2.5, None, (torch.tensor(True), "é" * size)],
            "rows": torch.ones(3, 4, dtype=torch.float64).t() * number,
        }
        snapshot.write(number, data)
        assert snapshot.number == number
        for reader in (snapshot, Snapshot(os.dup(memory))):
            found = reader.read()
            assert torch.equal(found["weights"], data["weights"])
            assert found["list"][:3] == data["list"][:3]
            assert found["list"][3][1] == "é" * size
            assert torch.equal(found["rows"], data["rows"])


def test_a_write_that_breaks_off_leaves_the_state_before():
    snapshot = Snapshot()
    snapshot.write(1, {"a": torch.ones(10)})

    class Broken(torch.Tensor):
        def detach(self):
            raise KeyboardInterrupt

    broken = torch.zeros(10).as_subclass(Broken)
    with pytest.raises(KeyboardInterrupt):
        snapshot.write(2, {"a": torch.zeros(10), "b": broken})
    assert snapshot.number == 1
    assert snapshot.read()["a"].sum() == 10
    with pytest.raises(UsageError, match=r"the state\['a'\] is of type set"):
        snapshot.write(2, {"a": {1}})


def test_a_state_goes_back_to_its_last_commit(hvd):
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.1)
    words = {"a", "set"}  # no plain data
    state = hvd.elastic.TorchState(model, optimizer, epoch=3, words=words)

    def step():
        optimizer.zero_grad()
        model(torch.ones(1, 2)).sum().backward()
        optimizer.step()

    def values():
        moments = [one["exp_avg"] for one in optimizer.state.values()]
        return [value.clone() for value in [*model.parameters(), *moments]]

    step()
    state.epoch += 1
    state.commit()
    committed = values()
    for _ in range(2):
        step()
        state.epoch = 99
        state.words.add("more")
        state.restore()
        assert all(map(torch.equal, values(), committed))
        assert (state.epoch, state.words) == (4, {"a", "set"})
    assert state.model is model


@pytest.mark.parametrize("kind", ["ObjectState", "TorchState"])
def test_a_rank_that_has_not_got_the_newest_state_does_not_say_so(hvd, monkeypatch, kind):
    """Others may fail while it is on its way."""
    state = getattr(hvd.elastic, kind)(step=0)
    state.commit()

    def fail(root):
        raise HoraError("gone")

    monkeypatch.setattr(state, "newest_rank", lambda: setattr(state, "_commits", 7))
    monkeypatch.setattr(state, "_take_from", fail)
    with pytest.raises(HoraError):
        state.sync()
    state.restore()
    assert state._commits == 1


def test_the_function_is_called_again_after_what_passes_only(hvd):
    calls = []

    @hvd.elastic.run
    def train(state, errors, *, last):
        """Trains."""
        calls.append((state.step, hvd.size()))
        state.step += 1
        if errors:
            raise errors.pop()
        return last

    state = hvd.elastic.ObjectState(step=0)
    sizes = []
    state.register_reset_callbacks([lambda: sizes.append(hvd.size())])
    assert train.__doc__ == "Trains."
    assert train(state, [HoraError("gone"), hvd.HostsUpdatedInterrupt()], last=5) == 5
    assert calls == [(0, 1), (1, 1), (1, 1)]  # a commit's interrupt keeps what was done
    assert sizes == [1, 1]
    for lasting in (UsageError("wrong"), ValueError("mine"), hvd.MismatchError("differ")):
        with pytest.raises(type(lasting)):
            train(state, [lasting], last=0)


def test_a_state_of_ones_own_is_reset_before_others_hear_of_it(hvd):
    happened = []

    class Own(hvd.elastic.ObjectState):
        def reset(self):
            happened.append("reset")

    state = Own()
    state.register_reset_callbacks([lambda: happened.append("callback")])
    state.on_reset()
    assert happened == ["reset", "callback"]


def test_what_the_function_makes_has_the_same_names_in_each_call(hvd):
    """Ranks that are new call it for the first time when others call it again."""

    def make():
        model = torch.nn.Linear(2, 1)
        optimizer = hvd.DistributedOptimizer(
            torch.optim.SGD(model.parameters(), lr=0.1), model.named_parameters()
        )
        others = hvd.DistributedLossReducer(), hvd.MetricAverager("loss")
        return [optimizer._reducer.named_parameters()[0][0], *(one._name for one in others)]

    calls = [make()]

    @hvd.elastic.run
    def train(state):
        calls.append(make())
        if len(calls) < 4:
            raise hvd.HostsUpdatedInterrupt

    train(hvd.elastic.ObjectState())
    assert calls[1] == calls[2] == calls[3]
    assert not set(calls[0]) & set(calls[1])


def test_hosts_of_a_script(tmp_path):
    from hora.launch.options.hosts import HostScript

    path = tmp_path / "hosts.sh"

    def ask(text):
        path.write_text(f"#!/bin/sh\n{text}\n")
        path.chmod(0o755)
        return [(host.name, host.slots) for host in HostScript(str(path), slots=4).ask(limit_s=5)]

    assert ask("printf 'a:2\\r\\n\\nb # new\\nc slots=3'") == [("a", 2), ("b", 4), ("c", 3)]
    assert ask("true") == []
    for text, message in (
        ("echo a:b:c", "its output:1"),
        ("exit 3", "hosts.sh: it ended with code 3"),
        ("exec sleep 60", "it did not end within 5 s"),
    ):
        with pytest.raises(UsageError, match=message):
            ask(text)
    with pytest.raises(UsageError, match="No such file"):
        HostScript("/no/such").ask()


@pytest.mark.parametrize(
    ("local_ranks", "keepers"),
    [
        ([0, 1], [None, None]),
        ([0, 1, 0, 1], [2, 3, 0, 1]),
        ([0, 1, 2, 0, 1, 0], [3, 4, 3, 5, 5, 0]),
    ],
)
def test_the_ranks_of_the_next_host_keep_the_mirrors(local_ranks, keepers):
    assert [replica_rank(rank, local_ranks) for rank in range(len(keepers))] == keepers
