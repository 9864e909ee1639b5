"""Tests of the elastic state's checkpoints on disk."""

from __future__ import annotations

import os
import random

import pytest
from hora.errors import UsageError

torch = pytest.importorskip("torch")

from hora.torch.elastic.disk_checkpoint import DiskCheckpoint  # noqa: E402

DATA = {
    "model": {"w.0": torch.arange(6.0).view(2, 3).t(), "flag": torch.tensor(True)},
    "sizes": [1, 2.5, None, (torch.zeros(0, 3), "é")],
    "complex": torch.tensor([1 + 2j], dtype=torch.complex128),
    "half": torch.tensor([1.5, -0.0], dtype=torch.bfloat16),
}


@pytest.fixture
def hvd():
    import hora.torch as hvd

    hvd.init()
    yield hvd
    hvd.shutdown()


def write(checkpoint, number, data=DATA):
    checkpoint.maybe_write(number, data)
    checkpoint.wait()


def damage(path, offset, content=b"!"):
    with path.open("r+b") as file:
        file.seek(offset, os.SEEK_END if offset < 0 else os.SEEK_SET)
        file.write(content)


def test_checkpoint_round_trips(tmp_path):
    checkpoint = DiskCheckpoint(tmp_path / "new" / "folder", every=3)
    assert checkpoint.newest(after=0) is None
    for number in range(1, 11):
        write(checkpoint, number)
    assert sorted(os.listdir(tmp_path / "new" / "folder")) == [
        "commit-6.safetensors",
        "commit-9.safetensors",
    ]
    number, found = DiskCheckpoint(tmp_path / "new" / "folder", every=3).newest(after=8)
    assert number == 9
    assert torch.equal(found["model"]["w.0"], DATA["model"]["w.0"])
    assert found["model"]["flag"].item() is True
    assert found["sizes"][:3] == [1, 2.5, None]
    assert found["sizes"][3][0].shape == (0, 3)
    assert found["sizes"][3][1] == "é"
    assert torch.equal(found["complex"], DATA["complex"])
    assert found["half"].view(torch.int16).tolist() == DATA["half"].view(torch.int16).tolist()
    assert checkpoint.newest(after=9) is None


def test_safetensors_can_read_a_checkpoint(tmp_path):
    load = pytest.importorskip("safetensors.torch").load_file
    write(DiskCheckpoint(tmp_path, every=1), 1)
    found = load(tmp_path / "commit-1.safetensors")
    assert torch.equal(found["model.w.0"], DATA["model"]["w.0"])
    assert torch.equal(found["half"], DATA["half"])
    assert sorted(found) == ["complex", "half", "model.flag", "model.w.0", "sizes.3.0"]


@pytest.mark.parametrize(
    "corrupt",
    [
        lambda path: damage(path, -1),
        lambda path: damage(path, 0, b"\xff" * 8),
        lambda path: damage(path, 9),
        lambda path: os.truncate(path, path.stat().st_size // 2),
        lambda path: os.truncate(path, 0),
    ],
    ids=["tensor", "length", "text", "half", "empty"],
)
def test_damaged_checkpoint_is_skipped(tmp_path, corrupt):
    checkpoint = DiskCheckpoint(tmp_path, every=1)
    write(checkpoint, 1)
    write(checkpoint, 2, DATA | {"half": torch.ones(4)})
    corrupt(tmp_path / "commit-2.safetensors")
    with pytest.warns(UserWarning, match=r"commit-2\.safetensors is damaged"):
        number, found = checkpoint.newest(after=0)
    assert (number, len(found["half"])) == (1, 2)
    write(checkpoint, 2)  # training reaches that commit again
    assert checkpoint.newest(after=0)[0] == 2


@pytest.mark.filterwarnings("ignore:.* is damaged")
def test_random_corruption_never_prevents_a_start(tmp_path):
    checkpoint = DiskCheckpoint(tmp_path, every=1)
    write(checkpoint, 1)
    path = tmp_path / "commit-1.safetensors"
    intact = path.read_bytes()
    expected = str(checkpoint.newest(after=0))
    start = intact.index(b"{")
    for seed in range(200):
        rng = random.Random(seed)
        corrupted = bytearray(intact[: rng.choice([len(intact), rng.randrange(len(intact))])])
        for offset in {rng.randrange(8), start, rng.randrange(start, len(intact))}:
            if offset < len(corrupted) and rng.random() < 0.5:
                corrupted[offset] = rng.choice([0, 1, 8, 255, *b'{}[]",: 019ntf'])
        path.write_bytes(corrupted)
        found = checkpoint.newest(after=0)  # header fields that hora ignores may have changed
        assert str(found) == expected if found else corrupted != intact, f"seed {seed}"


def test_write_failure_warns_and_training_continues(tmp_path):
    checkpoint = DiskCheckpoint(tmp_path / "folder", every=1)
    (tmp_path / "folder").rmdir()
    write(checkpoint, 1)
    with pytest.warns(UserWarning, match="cannot write a checkpoint: .*No such file"):
        checkpoint.maybe_write(1, DATA)
    (tmp_path / "folder").mkdir()
    write(checkpoint, 2)
    assert checkpoint.newest(after=0)[0] == 2


def test_new_job_resumes_from_the_directory(hvd, tmp_path):
    def start(**more):
        model = torch.nn.Linear(2, 1)
        optimizer = torch.optim.Adam(model.parameters(), lr=0.1)
        state = hvd.elastic.TorchState(model, optimizer, epoch=0, **more)
        state.keep_in(tmp_path, every=2)
        return state

    def step(state):
        state.optimizer.zero_grad()
        state.model(torch.ones(1, 2)).sum().backward()
        state.optimizer.step()
        state.epoch += 1
        state.commit()
        state._checkpoint.wait()

    first = start()
    for _ in range(5):
        step(first)
    second = start()
    second.sync()
    assert second.epoch == 4
    step(second)
    assert all(map(torch.equal, second.model.parameters(), first.model.parameters()))
    with pytest.raises(UsageError, match=r"the state\['words'\] is of type set"):
        start(words={"a"})
    second.epoch = {1}
    with pytest.raises(UsageError, match=r"the state\['epoch'\] is of type set"):
        second.commit()
