"""What ranks of a host copy together: whole when all have come, and never torn."""

from __future__ import annotations

import os

import pytest

torch = pytest.importorskip("torch")
pytest.importorskip("hora._core")

from hora.torch.elastic.shared_snapshot import SharedSnapshot, StateKey, restore_tensors, extract_tensors  # noqa: E402


@pytest.fixture
def join():
    """Another rank that has the same memory."""
    memory = [os.memfd_create("test") for _ in range(2)]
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


def write(copies: SharedSnapshot, key: StateKey, rank: int, value: float):
    """Returns what is left for the rank."""
    data = state(value)
    own, shared = extract_tensors(data, addresses(data))
    copies.write(key, rank, shared)
    return own


@pytest.mark.parametrize("ranks", [1, 2, 3, 7])
def test_a_state_is_whole_when_every_rank_has_copied_its_part(join, ranks):
    key = StateKey(group=1, number=1, ranks=ranks)
    reader = join()
    own = write(join(), key, 0, 3.5)
    for rank in range(1, ranks):
        assert restore_tensors(own, key, reader) is None
        write(join(), key, rank, 3.5)
    assert "image" not in [name for name, one in own["model"].items() if torch.is_tensor(one)]
    found, expected = restore_tensors(own, key, reader), state(3.5)
    assert found["epoch"] == 3.5
    moments = [one["optimizer"]["state"][0] for one in (found, expected)]
    for name, other in (expected["model"] | moments[1]).items():
        one = (found["model"] | moments[0])[name]
        assert one.dtype == other.dtype
        assert torch.equal(one, other)


def test_one_state_is_whole_while_they_write_the_next(join):
    first, second = join(), join()
    keys = [StateKey(1, 1, 2), StateKey(1, 2, 2), StateKey(2, 2, 2), StateKey(2, 3, 2)]
    before = None
    for value, key in enumerate(keys):
        own = write(first, key, 0, value)
        assert restore_tensors(own, key, second) is None
        if before:
            assert restore_tensors(before[0], before[1], second)["model"]["long"][-1] == value - 1
        write(second, key, 1, value)
        before = own, key
    assert restore_tensors(own, keys[0], first) is None  # the last ones have replaced it


def test_a_part_that_is_being_written_is_not_read(join):
    copies, key = join(), StateKey(1, 1, 1)
    own = write(copies, key, 0, 1)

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
        copies.write(StateKey(1, 3, 1), 0, broken)
    assert restore_tensors(own, key, copies) is None
