"""Tests of the snapshot that the ranks of a host write together."""

from __future__ import annotations

import os
from unittest.mock import Mock

import pytest
from hora._internal.memfd import memfd_create

torch = pytest.importorskip("torch")

from hora.torch.elastic.storage import shared_snapshot  # noqa: E402
from hora.torch.elastic.storage.shared_snapshot import (  # noqa: E402
    SharedSnapshot,
    StateKey,
    extract_tensors,
)


@pytest.fixture
def open_snapshot():
    """Returns a function that opens the same memory as one more rank."""
    memory = [memfd_create("test") for _ in range(2)]
    yield lambda: SharedSnapshot([os.dup(one) for one in memory])
    for one in memory:
        os.close(one)


def tensors(value: float) -> dict[str, torch.Tensor]:
    image = torch.full((5, 3, 40, 40), value).contiguous(memory_format=torch.channels_last)
    long = torch.full((70_001,), value, dtype=torch.bfloat16)
    return {"image": image, "long": long, "row": torch.full((1, 2000), value)}


def state(value: float):
    moments = {0: {"moment": tensors(value)["long"], "step": torch.tensor(value)}}
    return {"model": tensors(value), "optimizer": {"state": moments}, "epoch": value}


def addresses(data) -> set[int]:
    found = [*data["model"].values(), *data["optimizer"]["state"][0].values()]
    return {tensor.data_ptr() for tensor in found}


def write(snapshot: SharedSnapshot, key: StateKey, rank: int, value: float):
    """Writes one rank's part and returns the data that is not shared."""
    data = state(value)
    own, shared = extract_tensors(data, addresses(data))
    snapshot.write(key, rank, shared)
    return own


@pytest.mark.parametrize("ranks", [1, 2, 3, 7])
def test_state_is_complete_when_all_ranks_have_written(open_snapshot, ranks):
    key = StateKey(group=1, number=1, ranks=ranks)
    reader = open_snapshot()
    own = write(open_snapshot(), key, 0, 3.5)
    for rank in range(1, ranks):
        assert reader.restore_tensors(own, key) is None
        write(open_snapshot(), key, rank, 3.5)
    assert "image" not in [name for name, one in own["model"].items() if torch.is_tensor(one)]
    found = reader.restore_tensors(own, key)
    expected = state(3.5)
    assert found["epoch"] == 3.5
    moments = [one["optimizer"]["state"][0] for one in (found, expected)]
    for name, other in (expected["model"] | moments[1]).items():
        one = (found["model"] | moments[0])[name]
        assert one.dtype == other.dtype
        assert torch.equal(one, other)


def test_previous_state_stays_complete_while_the_next_is_written(open_snapshot):
    first, second = open_snapshot(), open_snapshot()
    keys = [StateKey(1, 1, 2), StateKey(1, 2, 2), StateKey(2, 2, 2), StateKey(2, 3, 2)]
    before = None
    for value, key in enumerate(keys):
        own = write(first, key, 0, value)
        assert second.restore_tensors(own, key) is None
        if before:
            assert second.restore_tensors(before[0], before[1])["model"]["long"][-1] == value - 1
        write(second, key, 1, value)
        before = own, key
    assert first.restore_tensors(own, keys[0]) is None  # overwritten by later states


def test_partially_written_state_is_not_read(open_snapshot):
    snapshot = open_snapshot()
    key = StateKey(1, 1, 1)
    own = write(snapshot, key, 0, 1)

    class Broken(torch.Tensor):
        @classmethod
        def __torch_function__(cls, function, types, args=(), kwargs=None):
            if function is torch.Tensor.copy_:
                raise KeyboardInterrupt
            return super().__torch_function__(function, types, args, kwargs)

    _, shared = extract_tensors(data := state(2), addresses(data))
    last = max(shared)
    broken = shared | {last: shared[last].as_subclass(Broken)}
    with pytest.raises(KeyboardInterrupt):
        snapshot.write(StateKey(1, 3, 1), 0, broken)
    assert snapshot.restore_tensors(own, key) is None


def test_fences_separate_the_entries_from_the_tensors(open_snapshot, monkeypatch):
    snapshot = open_snapshot()
    old = StateKey(1, 1, 1)
    new = StateKey(1, 3, 1)
    specs = {"x": (torch.float32, (1,))}
    snapshot.write(old, 0, {"x": torch.ones(1)})
    steps = []

    def record(owner: object, name: str, step: str) -> None:
        original = getattr(owner, name)

        def recorded(*args):
            steps.append(step)
            return original(*args)

        monkeypatch.setattr(owner, name, recorded)

    monkeypatch.setattr(shared_snapshot, "_ENTRY", Mock(wraps=shared_snapshot._ENTRY, size=32))
    record(shared_snapshot._ENTRY, "pack_into", "store entry")
    record(shared_snapshot._ENTRY, "iter_unpack", "load entries")
    record(shared_snapshot, "copy_nontemporal", "copy")
    record(torch.Tensor, "clone", "copy")
    record(shared_snapshot._core, "memory_fence", "fence")
    snapshot.write(new, 0, {"x": torch.full((1,), 2.0)})
    assert steps == ["store entry", "fence", "copy", "fence", "store entry"]
    steps.clear()
    assert snapshot.read(new, specs)["x"].item() == 2
    assert steps == ["load entries", "fence", "copy", "fence", "load entries"]
