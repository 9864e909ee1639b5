"""Tests of the elastic state's checkpoints on disk."""

from __future__ import annotations

import errno
import os
import random
import subprocess
import sys
import threading

import pytest
from hora.errors import UsageError

torch = pytest.importorskip("torch")

from hora.torch.elastic.storage import directory_lock  # noqa: E402
from hora.torch.elastic.storage.disk_checkpoint import DiskCheckpoint  # noqa: E402

DATA = {
    "model": {"w.0": torch.arange(6.0).view(2, 3).t(), "flag": torch.tensor(True)},
    "sizes": [1, 2.5, None, (torch.zeros(0, 3), "é")],
    "complex": torch.tensor([1 + 2j], dtype=torch.complex128),
    "half": torch.tensor([1.5, -0.0], dtype=torch.bfloat16),
}


def write(checkpoint, number, data=DATA):
    checkpoint.maybe_write(number, data)
    checkpoint.wait()


def damage(path, *offsets):
    """Inverts the bytes at the offsets. Writing a constant might leave the file unchanged."""
    content = bytearray(path.read_bytes())
    for offset in offsets:
        content[offset] ^= 0xFF
    path.write_bytes(content)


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
        lambda path: damage(path, *range(8)),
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


def test_path_of_a_file_is_rejected(tmp_path):
    (path := tmp_path / "model.pt").touch()
    with pytest.raises(FileExistsError, match=r"keep_in: .*model\.pt.*not of a file"):
        DiskCheckpoint(path, 1)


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


def checkpoints(directory):
    return sorted(path.name.replace(".safetensors", "") for path in directory.glob("commit-*"))


def test_rotation_keeps_what_cannot_be_loaded(tmp_path):
    for number in (1, 3, 900, 1000):
        (tmp_path / f"commit-{number}.safetensors").write_bytes(b"damaged %d" % number)
    checkpoint = DiskCheckpoint(tmp_path, every=1)
    checkpoint.resume_at(0)
    for number in (2, 3, 4, 5):
        write(checkpoint, number)
    (moved,) = tmp_path.glob("commit-3.safetensors.unloadable-*")
    assert moved.read_bytes() == b"damaged 3"
    moved.unlink()
    assert checkpoints(tmp_path) == [
        "commit-1",
        "commit-1000",
        "commit-4",
        "commit-5",
        "commit-900",
    ]


def test_failed_write_leaves_no_partial_file(tmp_path, monkeypatch):
    (tmp_path / "commit-7.safetensors.0123abcd").touch()  # of a writer that was killed
    checkpoint = DiskCheckpoint(tmp_path, every=1)
    write(checkpoint, 1)

    def fail(_):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "fsync", fail)
    write(checkpoint, 2)
    assert checkpoints(tmp_path) == ["commit-1"]
    with pytest.warns(UserWarning, match=r"commit-2\.safetensors: .*No space"):
        checkpoint.report_errors()


def test_file_and_directory_are_synced_before_rotation(tmp_path, monkeypatch):
    checkpoint = DiskCheckpoint(tmp_path, every=1)
    write(checkpoint, 1)
    write(checkpoint, 2)
    synced = {}

    def record(fd):
        synced[os.fstat(fd).st_ino] = checkpoints(tmp_path)

    monkeypatch.setattr(os, "fsync", record)
    write(checkpoint, 3)
    assert "commit-3" not in synced[checkpoint.path(3).stat().st_ino]
    assert synced[tmp_path.stat().st_ino] == ["commit-1", "commit-2", "commit-3"]


def test_last_due_commit_is_written_although_the_writer_is_busy(tmp_path, monkeypatch):
    started = threading.Event()
    proceed = threading.Event()
    monkeypatch.setattr(os, "fsync", lambda _: started.set() or proceed.wait())
    checkpoint = DiskCheckpoint(tmp_path, every=1)
    for number in (1, 2, 3):
        checkpoint.maybe_write(number, DATA)
        started.wait()
    proceed.set()
    checkpoint.wait()
    assert checkpoints(tmp_path) == ["commit-1", "commit-3"]


def train(hvd, directory, steps, *, strict=True, **attributes):
    """Trains until ``steps``, and returns the step at which training began."""
    state = hvd.elastic.TorchState(step=0, **attributes)
    state.keep_in(directory, every=1, strict=strict)

    @hvd.elastic.run
    def run(state):
        first = state.step
        while state.step < steps:
            state.step += 1
            state.commit()
            state._checkpoint.wait()
        return first

    return run(state)


@pytest.mark.parametrize("is_distributed", [False, True])
def test_another_optimizer_or_scheduler_class_is_reported(hvd, tmp_path, is_distributed):
    def objects(optimizer_class, scheduler_class):
        model = torch.nn.Linear(1, 1)
        optimizer = optimizer_class(model.parameters(), lr=0.1)
        if is_distributed:
            optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters())
        return {"model": model, "optimizer": optimizer, "scheduler": scheduler_class(optimizer, 5)}

    schedulers = torch.optim.lr_scheduler
    train(hvd, tmp_path, 2, **objects(torch.optim.Adam, schedulers.StepLR))
    with pytest.raises(UsageError, match="saved by Adam, but the script uses SGD"):
        train(hvd, tmp_path, 3, **objects(torch.optim.SGD, schedulers.StepLR))
    with pytest.raises(UsageError, match="saved by StepLR, but the script uses CosineAnnealingLR"):
        train(hvd, tmp_path, 3, **objects(torch.optim.Adam, schedulers.CosineAnnealingLR))
    assert train(hvd, tmp_path, 3, **objects(torch.optim.Adam, schedulers.StepLR)) == 2


def test_missing_and_unexpected_attributes_are_reported(hvd, tmp_path):
    train(hvd, tmp_path, 2, ema=torch.nn.Linear(1, 1))
    message = r"Missing in the checkpoint: \['average'\]. Unexpected in the checkpoint: \['ema'\]"
    with pytest.raises(UsageError, match=message):
        train(hvd, tmp_path, 3, average=torch.nn.Linear(1, 1))
    with pytest.warns(UserWarning, match=message):
        assert train(hvd, tmp_path, 3, strict=False, average=torch.nn.Linear(1, 1)) == 2


@pytest.mark.parametrize(
    ("model", "message"),
    [
        (torch.nn.Linear(3, 1), "size mismatch for weight"),
        (torch.nn.Linear(2, 1, bias=False), 'Unexpected key.* "bias"'),
        (torch.nn.Sequential(torch.nn.Linear(2, 1)), 'Missing key.* "0.weight"'),
    ],
    ids=["shape", "unexpected", "missing"],
)
def test_checkpoint_that_does_not_fit_is_an_error_and_is_kept(hvd, tmp_path, model, message):
    train(hvd, tmp_path, 2, model=torch.nn.Linear(2, 1))
    state = hvd.elastic.TorchState(model, step=0)
    state.keep_in(tmp_path, every=1)
    with pytest.raises(
        UsageError, match=rf"commit-2\.safetensors does not fit 'model': .*{message}"
    ):
        state.sync()
    for _ in range(5):  # the script ignores the error
        state.commit()
        state._checkpoint.wait()
    assert checkpoints(tmp_path) == ["commit-1", "commit-2", "commit-4", "commit-5"]


def test_failure_while_loading_does_not_forget_the_checkpoint(hvd, tmp_path):
    errors = []

    class Fragile:
        def state_dict(self):
            return {}

        def load_state_dict(self, _):
            if errors:
                raise errors.pop()

    train(hvd, tmp_path, 2, fragile=Fragile())
    errors.append(hvd.PeerFailedError("gone"))
    assert train(hvd, tmp_path, 2, fragile=Fragile()) == 2
    assert not errors


@pytest.mark.filterwarnings("ignore:.* is damaged")
def test_job_does_not_start_over_if_no_checkpoint_can_be_loaded(hvd, tmp_path):
    train(hvd, tmp_path, 1)
    damage(tmp_path / "commit-1.safetensors", -1)
    with pytest.raises(UsageError, match=r"all checkpoints are damaged: .*commit-1\.safetensors"):
        train(hvd, tmp_path, 1)
    (tmp_path / "commit-2.safetensors").mkdir()
    with pytest.raises(UsageError, match=r"cannot read a checkpoint: .*commit-2\.safetensors"):
        train(hvd, tmp_path, 1)


@pytest.mark.parametrize("mistake", ["no decorator", "keep_in inside the function"])
def test_job_does_not_start_over_if_it_never_loads_the_checkpoint(hvd, tmp_path, mistake):
    def run(state):
        state.keep_in(tmp_path, every=1)
        for _ in range(5):
            state.commit()

    train(hvd, tmp_path, 2)
    function = run if mistake == "no decorator" else hvd.elastic.run(run)
    with pytest.raises(UsageError, match="has checkpoints that this job has not loaded"):
        function(hvd.elastic.TorchState(step=0))
    assert checkpoints(tmp_path) == ["commit-1", "commit-2"]


def test_commit_before_the_training_function_does_not_prevent_resuming(hvd, tmp_path):
    train(hvd, tmp_path, 2)
    state = hvd.elastic.TorchState(step=0)
    state.keep_in(tmp_path, every=1)
    state.commit()
    assert hvd.elastic.run(lambda state: state.step)(state) == 2


def test_directory_belongs_to_one_job(hvd, tmp_path):
    text = (
        "import sys, runpy; from pathlib import Path\n"
        "runpy.run_path(sys.argv[1])['directory_locks'].acquire(Path(sys.argv[2]))\n"
        "print(flush=True); sys.stdin.read()"
    )
    argv = [sys.executable, "-c", text, directory_lock.__file__, str(tmp_path)]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as other:
        other.stdout.readline()
        with pytest.raises(UsageError, match=rf"in use by another job \(process {other.pid}\)"):
            train(hvd, tmp_path, 1)
    assert train(hvd, tmp_path, 1) == 0
    subprocess.run(argv, input=b"", check=True)  # the training function has released the lock
