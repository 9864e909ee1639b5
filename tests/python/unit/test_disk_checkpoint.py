"""The state of elastic training on a disk: what is written, and what is read of it again."""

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


def write(files, number, data=DATA):
    files.offer(number, data)
    files.wait()


def damage(path, place, content=b"!"):
    with path.open("r+b") as file:
        file.seek(place, os.SEEK_END if place < 0 else os.SEEK_SET)
        file.write(content)


def test_a_state_is_read_as_it_was_written(tmp_path):
    files = DiskCheckpoint(tmp_path / "new" / "folder", every=3)
    assert files.newest(after=0) is None
    for number in range(1, 11):
        write(files, number)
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
    assert files.newest(after=9) is None


def test_other_programs_can_read_it(tmp_path):
    load = pytest.importorskip("safetensors.torch").load_file
    write(DiskCheckpoint(tmp_path, every=1), 1)
    found = load(tmp_path / "commit-1.safetensors")
    assert torch.equal(found["model.w.0"], DATA["model"]["w.0"])
    assert torch.equal(found["half"], DATA["half"])
    assert sorted(found) == ["complex", "half", "model.flag", "model.w.0", "sizes.3.0"]


@pytest.mark.parametrize(
    "spoil",
    [
        lambda path: damage(path, -1),
        lambda path: damage(path, 0, b"\xff" * 8),
        lambda path: damage(path, 9),
        lambda path: os.truncate(path, path.stat().st_size // 2),
        lambda path: os.truncate(path, 0),
    ],
    ids=["tensor", "length", "text", "half", "empty"],
)
def test_a_damaged_file_is_passed_over(tmp_path, spoil):
    files = DiskCheckpoint(tmp_path, every=1)
    write(files, 1)
    write(files, 2, DATA | {"half": torch.ones(4)})
    spoil(tmp_path / "commit-2.safetensors")
    with pytest.warns(UserWarning, match=r"commit-2\.safetensors is damaged"):
        number, found = files.newest(after=0)
    assert (number, len(found["half"])) == (1, 2)
    write(files, 2)  # training gets there again
    assert files.newest(after=0)[0] == 2


@pytest.mark.filterwarnings("ignore:.* is damaged")
def test_no_damage_keeps_a_job_from_starting(tmp_path):
    files = DiskCheckpoint(tmp_path, every=1)
    write(files, 1)
    path = tmp_path / "commit-1.safetensors"
    whole = path.read_bytes()
    right = str(files.newest(after=0))
    start = whole.index(b"{")
    for seed in range(200):
        chance = random.Random(seed)
        spoilt = bytearray(whole[: chance.choice([len(whole), chance.randrange(len(whole))])])
        for place in {chance.randrange(8), start, chance.randrange(start, len(whole))}:
            if place < len(spoilt) and chance.random() < 0.5:
                spoilt[place] = chance.choice([0, 1, 8, 255, *b'{}[]",: 019ntf'])
        path.write_bytes(spoilt)
        found = files.newest(after=0)  # what only others read may have changed
        assert str(found) == right if found else spoilt != whole, f"seed {seed}"


def test_training_goes_on_if_nothing_can_be_written(tmp_path):
    files = DiskCheckpoint(tmp_path / "folder", every=1)
    (tmp_path / "folder").rmdir()
    write(files, 1)
    with pytest.warns(UserWarning, match="no state was written: .*No such file"):
        files.offer(1, DATA)
    (tmp_path / "folder").mkdir()
    write(files, 2)
    assert files.newest(after=0)[0] == 2


def test_a_job_goes_on_from_the_directory_of_another(hvd, tmp_path):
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
        state._files.wait()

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
