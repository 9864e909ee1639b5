"""Single-process tests of the elastic state: commit, restore and retry."""

from __future__ import annotations

import os

import pytest
from hora._internal.memfd import memfd_create
from hora.errors import HoraError, UsageError

torch = pytest.importorskip("torch")

from hora.torch.elastic.storage.replication import replica_rank  # noqa: E402
from hora.torch.elastic.storage.snapshot import Snapshot  # noqa: E402


def test_snapshot_holds_the_last_state_as_sizes_vary():
    memory = memfd_create("test")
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


def test_interrupted_write_keeps_the_previous_state():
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


def test_restore_returns_to_the_last_commit(hvd):
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.1)
    words = {"a", "set"}  # not plain data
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
def test_interrupted_sync_does_not_advance_the_commit_count(hvd, monkeypatch, kind):
    """A peer may fail while the state is being broadcast."""
    state = getattr(hvd.elastic, kind)(step=0)
    state.commit()

    def fail(root):
        raise HoraError("gone")

    monkeypatch.setattr(state, "newest_rank", lambda: setattr(state, "_commits", 7))
    monkeypatch.setattr(state, "_broadcast_from", fail)
    with pytest.raises(HoraError):
        state.sync()
    state.restore()
    assert state._commits == 1


def test_run_retries_only_after_recoverable_errors(hvd):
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
    assert calls == [(0, 1), (1, 1), (1, 1)]  # HostsUpdatedInterrupt does not restore
    assert sizes == [1, 1]
    for fatal in (UsageError("wrong"), ValueError("mine"), hvd.MismatchError("differ")):
        with pytest.raises(type(fatal)):
            train(state, [fatal], last=0)


def test_reset_runs_before_the_reset_callbacks(hvd):
    events = []

    class CustomState(hvd.elastic.ObjectState):
        def reset(self):
            events.append("reset")

    state = CustomState()
    state.register_reset_callbacks([lambda: events.append("callback")])
    state.on_reset()
    assert events == ["reset", "callback"]


def test_objects_made_in_run_have_the_same_names_in_each_call(hvd):
    """The first call on a new rank must match a repeated call on the surviving ranks."""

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


def test_host_discovery_script_output_is_parsed(tmp_path):
    from hora.launch.options.hosts import HostScript

    path = tmp_path / "hosts.sh"

    def ask(text, timeout_s=60):
        path.write_text(f"#!/bin/sh\n{text}\n")
        path.chmod(0o755)
        return [(host.name, host.slots) for host in HostScript(str(path), slots=4).ask(timeout_s)]

    assert ask("printf 'a:2\\r\\n\\nb # new\\nc slots=3'") == [("a", 2), ("b", 4), ("c", 3)]
    assert ask("true") == []
    for text, message in (
        ("echo a:b:c", "its output:1"),
        ("exit 3", "hosts.sh: exited with code 3"),
    ):
        with pytest.raises(UsageError, match=message):
            ask(text)
    with pytest.raises(UsageError, match="timed out after 1 s"):
        ask("exec sleep 60", timeout_s=1)
    with pytest.raises(UsageError, match=r"127 \(command not found"):
        HostScript("/no/such").ask()


@pytest.mark.parametrize(
    ("local_ranks", "replica_ranks"),
    [
        ([0, 1], [None, None]),
        ([0, 1, 0, 1], [2, 3, 0, 1]),
        ([0, 1, 2, 0, 1, 0], [3, 4, 3, 5, 5, 0]),
    ],
)
def test_replicas_go_to_the_next_host(local_ranks, replica_ranks):
    assert [replica_rank(rank, local_ranks) for rank in range(len(replica_ranks))] == replica_ranks
