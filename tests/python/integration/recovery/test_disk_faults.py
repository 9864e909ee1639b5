"""No writer loses a file if one of its system calls fails with ENOSPC, EDQUOT or EIO."""

from __future__ import annotations

import contextlib
import errno
import math
import os
import shutil
import tempfile
import warnings
from unittest import mock

import pytest
from hora import _core
from hora.cli.timeline import merge
from support.jobs.system_call_faults import faults_of, needs_strace

torch = pytest.importorskip("torch")

from hora.recovery import commit_store  # noqa: E402
from hora.torch import atomic_save, primary  # noqa: E402
from hora.torch.elastic.storage.disk_checkpoint import DiskCheckpoint  # noqa: E402

pytestmark = [pytest.mark.extended, needs_strace]
OLD = {"weights": torch.ones(3000)}
NEW = {"weights": torch.arange(6000.0)}


@pytest.fixture
def folder(tmp_path):
    (path := tmp_path / "files").mkdir()
    return path


def contents(folder):
    return {path.name: path.read_bytes() for path in folder.iterdir() if path.is_file()}


def each_outcome(folder, function, prepare=lambda: None):
    """Yields each fault and the function's OSError or None. Each call finds the same files."""
    shutil.copytree(folder, original := folder.with_name("original"))

    def reset():
        shutil.rmtree(folder)
        shutil.copytree(original, folder)
        prepare()

    prepare()
    function()  # imports modules, which would shift the numbers of the calls
    reset()
    for fault in faults_of(function, folder):
        reset()
        failure = None
        with fault.injected() as trace:
            try:
                function()
            except OSError as error:
                failure = error
        assert any("(INJECTED)" in line and str(folder) in line for line in trace), fault
        assert failure is None or failure.errno == fault.number, fault
        yield fault, failure


@pytest.fixture
def save(folder, monkeypatch):
    """Returns a function that replaces the private checkpoint "last.pt" with a larger one."""
    monkeypatch.setattr(primary, "is_primary", lambda: True)
    torch.save(OLD, folder / "last.pt")
    (folder / "last.pt").chmod(0o600)
    return lambda: primary.save_on_primary(NEW, folder / "last.pt")


def test_save_on_primary_raises_the_error_and_keeps_the_checkpoint(folder, save):
    path = folder / "last.pt"
    old = path.read_bytes()
    failed = set()
    for fault, failure in each_outcome(folder, save, lambda: os.chown(path, 1, 1)):
        if failure:
            failed.add(fault.call)
            assert path.read_bytes() == old, fault
        else:  # Python's open ignores an error of fstat, and an open follows a failed access
            assert "stat" in fault.call or "access" in fault.call
            torch.testing.assert_close(torch.load(path), NEW)
        assert (path.stat().st_mode & 0o777, path.stat().st_uid) == (0o600, 1), fault
        assert len(contents(folder)) == 1 + fault.call.startswith("rename"), fault
    assert {"openat", "fchown", "fchmod", "write", "fsync"} < failed


def test_copy_in_place_keeps_one_complete_checkpoint(folder, save, monkeypatch):
    create = atomic_save._create_temporary

    def create_elsewhere(directory, name):
        if directory == str(folder):
            raise OSError(errno.EROFS, "Read-only file system")
        return create(directory, name)

    monkeypatch.setattr(atomic_save, "_create_temporary", create_elsewhere)
    monkeypatch.setattr(os, "replace", mock.Mock(side_effect=OSError(errno.EXDEV, "Cross-device")))
    monkeypatch.setattr(tempfile, "gettempdir", lambda: str(folder / "tmp"))
    (folder / "tmp").mkdir()
    path = folder / "last.pt"
    old = path.read_bytes()
    harmless = set()
    for fault, failure in each_outcome(folder, save):
        if failure is None:
            torch.testing.assert_close(torch.load(path), NEW)
        elif path.read_bytes() == old:
            harmless.add(fault.call)
        else:
            (kept,) = (folder / "tmp").iterdir()
            assert f"remains at '{kept}'" in str(failure)
            torch.testing.assert_close(torch.load(kept), NEW)
    assert "fallocate" in harmless  # detects a full disk before the truncation


@pytest.mark.parametrize("kind", ["commit", "stage"])
def test_keep_in_warns_and_keeps_a_checkpoint(folder, kind):
    """A file that cannot be loaded has the number of the new commit, and must survive too."""
    checkpoint = DiskCheckpoint(folder, every=1)
    for number in (1, 2):
        checkpoint.maybe_write(number, OLD)
        checkpoint.wait()
    checkpoint.write_stage(1, OLD)
    checkpoint.path(3).write_bytes(b"of a newer release")
    before = contents(folder)
    messages = []

    def reopen():
        nonlocal checkpoint
        checkpoint = DiskCheckpoint(folder, every=1)
        checkpoint.resume_at(2)

    def write():
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            (checkpoint.maybe_write if kind == "commit" else checkpoint.write_stage)(number, NEW)
            checkpoint.wait()
            checkpoint.report_errors()
        messages[:] = [str(each.message) for each in caught]

    number = 3 if kind == "commit" else 1
    name = f"{kind}-{number}.safetensors"
    for fault, failure in each_outcome(folder, write, reopen):
        assert failure is None, fault
        after = contents(folder)
        assert before["commit-2.safetensors"] == after["commit-2.safetensors"], fault
        assert before["commit-3.safetensors"] in after.values(), fault
        if after.get(name, before[name]) == before[name]:
            assert os.strerror(fault.number) in messages[0], fault
        else:
            saved = checkpoint.newest(2)[1] if kind == "commit" else checkpoint.read_stage(1)
            torch.testing.assert_close(saved, NEW)


def test_commit_of_a_trainer_omits_no_file(folder):
    (folder / "model").mkdir()
    for name in ("optimizer.pt", "model/weights.pt"):
        (folder / name).write_bytes(b"1")
    names = []

    def collect():
        with contextlib.suppress(RuntimeError):  # of torch.from_file
            names.append(sorted(commit_store._map_files(folder)))

    list(each_outcome(folder, collect))
    assert names == [["model/weights.pt", "optimizer.pt"]] * len(names)


def test_parameter_server_reports_the_error_and_keeps_a_snapshot(folder, capfd):
    servers = []

    def start_and_push():
        job = "0" * 32, bytes(32)
        servers.append(_core.ParameterServer("127.0.0.1:0", *job, str(folder / "snapshot"), 600))
        client = _core.ParameterClient(
            [servers[-1].address], *job, 0, (7, 0, 1), 0, False, math.inf
        )
        values = torch.ones(12)
        adam = 3, 0.25, 0.0, 0.5, 0.75, 1e-8
        client.exchange(0, 1.0, [("weight", values, torch.ones(12), adam, [], 0)])
        capfd.readouterr()

    start_and_push()
    servers.pop().close()
    before = contents(folder)
    for fault, _ in each_outcome(folder, lambda: servers.pop().close(), start_and_push):
        assert os.strerror(fault.number) in capfd.readouterr().err, fault
        after = contents(folder)
        is_replaced = fault.call in ("openat", "fsync") and fault.count == 2  # of the directory
        assert after == before or (is_replaced and after.keys() == before.keys()), fault


@pytest.mark.parametrize("is_merged", [True, False], ids=["earlier result", "other file"])
def test_timeline_merge_keeps_its_target(folder, is_merged):
    (source := folder / "rank0.json").write_text('[\n{"ph":"i","pid":0,"name":"new"}\n]\n')
    (target := folder / "all.json").write_text("notes")
    if is_merged:
        target.unlink()
        merge(target, [source, source])
    before = contents(folder)

    def merge_again():
        with contextlib.suppress(FileExistsError):
            merge(target, [source])

    for fault, failure in each_outcome(folder, merge_again):
        if is_merged and target.read_bytes() != before[target.name]:
            assert target.read_text().count("new") == 1, fault
        else:
            assert contents(folder) == before, fault
            assert failure or not is_merged, fault
