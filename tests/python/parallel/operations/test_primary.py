"""Saving and loading on rank 0, and seeds. Each rank has its own folder, as on separate hosts."""

from __future__ import annotations

import argparse
import errno
import io
import os
import pickle
import random
import re
import stat
import tarfile
import warnings
from pathlib import Path

import numpy
import pytest
import torch
from hora.errors import UsageError
from hora.torch import broadcast_file

pytestmark = pytest.mark.once


@pytest.fixture
def folder(hvd, tmp_path):
    (own := tmp_path / f"rank{hvd.rank()}").mkdir()
    return own


@pytest.fixture
def small_blocks(monkeypatch):
    """Divides a file of more than 64 KiB into blocks."""
    for name, size in {"BUFFER": 1 << 16, "TAIL": 100, "BLOCK": 30_000}.items():
        monkeypatch.setattr(broadcast_file, f"_{name}_BYTES", size)


def test_only_rank_0_saves_and_a_failed_save_keeps_the_file(hvd, tmp_path_factory):
    folder = hvd.broadcast_object(str(tmp_path_factory.mktemp("once")))
    path = f"{folder}/model.pt"
    assert hvd.save_on_primary({"rank": hvd.rank()}, path) == (hvd.rank() == 0)
    hvd.barrier()
    if hvd.rank() == 0:
        with pytest.raises((AttributeError, pickle.PicklingError)):  # a local function
            hvd.save_on_primary({"rank": lambda: 2}, path)
    hvd.barrier()
    assert torch.load(path) == {"rank": 0}
    assert os.listdir(folder) == ["model.pt"]
    mask = os.umask(0)
    os.umask(mask)
    assert stat.S_IMODE(os.stat(path).st_mode) == 0o666 & ~mask


def test_save_takes_the_arguments_of_torch_save(hvd, folder):
    names = ["f", "path", "legacy", "x" * 255]
    hvd.save_on_primary(obj=1, f=folder / "f")
    hvd.save_on_primary(obj=1, path=str(folder / "path"))
    hvd.save_on_primary(1, folder / "legacy", pickle, 3, _use_new_zipfile_serialization=False)
    hvd.save_on_primary(1, folder / names[3])
    hvd.save_on_primary(1, buffer := io.BytesIO())
    if hvd.rank() > 0:
        assert (os.listdir(folder), buffer.getvalue()) == ([], b"")
        return
    assert [torch.load(folder / name, weights_only=False) for name in names] == [1] * 4
    assert (folder / "legacy").read_bytes()[:2] == b"\x80\x03"
    assert torch.load(io.BytesIO(buffer.getvalue())) == 1


@pytest.mark.parametrize("files", [{}, {"f": "a", "path": "b"}])
def test_save_needs_exactly_one_file_on_rank_0_only(hvd, files):
    if hvd.rank() > 0:
        assert hvd.save_on_primary(None, **files) is False
        return
    with pytest.raises(TypeError, match="give the file exactly once"):
        hvd.save_on_primary(1, **files)


def failing(number):
    def fail(*_):
        raise OSError(number, os.strerror(number))

    return fail


@pytest.mark.parametrize("unsupported", ["", "replace", "replace fsync fchmod fchown"])
def test_save_keeps_the_mode_and_needs_no_call_that_torch_save_does_not(
    hvd, folder, monkeypatch, unsupported
):
    torch.save(1, path := folder / "model.pt")
    path.chmod(0o640)
    for name in unsupported.split():
        monkeypatch.setattr(os, name, failing(errno.ENOSYS))
    if hvd.save_on_primary(2, path) and hvd.save_on_primary(3, folder / "new.pt"):
        saved = {each.name: torch.load(each) for each in folder.iterdir()}
        assert saved == {"model.pt": 2, "new.pt": 3}
    assert stat.S_IMODE(path.stat().st_mode) == 0o640


def test_save_refuses_a_write_protected_file_as_torch_save_does(hvd, folder, monkeypatch):
    monkeypatch.chdir(folder)
    torch.save(1, path := Path("best.pt"))
    path.chmod(0o444)
    folder.chmod(0o777)
    user = os.geteuid()
    os.seteuid(user or 65534)  # root ignores permissions
    try:
        with pytest.raises((PermissionError, RuntimeError)):
            torch.save(2, path)
        if hvd.rank() == 0:
            with pytest.raises(PermissionError, match=r"best\.pt"):
                hvd.save_on_primary(2, path)
    finally:
        os.seteuid(user)
    assert torch.load(path) == 1 and os.listdir() == ["best.pt"]


def test_failed_write_in_place_keeps_the_complete_file(hvd, folder, monkeypatch):
    torch.save(1, path := folder / "model.pt")
    monkeypatch.setattr(os, "replace", failing(errno.EBUSY))
    monkeypatch.setattr("shutil.copyfileobj", failing(errno.ENOSPC))
    if hvd.rank() == 0:
        with pytest.raises(OSError, match="No space left") as caught:
            hvd.save_on_primary(2, path)
        (kept,) = set(folder.iterdir()) - {path}
        assert f"remains at '{kept}'" in str(caught.value)
        assert torch.load(kept) == 2


@pytest.mark.parametrize("number", [errno.ENOSPC, errno.EDQUOT, errno.EIO])
@pytest.mark.parametrize(
    "call", ["hora.torch.atomic_save._create_temporary", "os.fsync", "os.replace"]
)
def test_disk_error_is_raised_and_keeps_the_checkpoint(hvd, folder, monkeypatch, call, number):
    torch.save(1, path := folder / "model.pt")
    monkeypatch.setattr(call, failing(number))
    if hvd.rank() == 0:
        with pytest.raises(OSError, match=os.strerror(number)):
            hvd.save_on_primary(2, path)
    assert torch.load(path) == 1


@pytest.mark.parametrize("is_link", [False, True], ids=["descriptor", "link like stdout"])
def test_save_writes_a_file_whose_directory_is_not_writable(hvd, folder, is_link):
    with open(folder / "model.pt", "wb") as file:
        path = f"/proc/self/fd/{file.fileno()}"
        (folder / "stdout").symlink_to(path)
        if hvd.save_on_primary(2, folder / "stdout" if is_link else path):
            assert torch.load(file.name) == 2


def test_save_resolves_a_path_as_the_kernel_does(hvd, folder):
    (folder / "runs" / "7").mkdir(parents=True)
    (folder / "latest").symlink_to("runs/7")
    if hvd.save_on_primary(2, folder / "latest/../best.pt"):
        assert torch.load(folder / "runs/best.pt") == 2


def test_open_file_is_written_on_rank_0_and_warns_on_other_ranks(hvd, folder):
    with open(folder / "model.pt", "wb") as file, warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        hvd.save_on_primary(7, file)
    assert ["can erase" in str(each.message) for each in caught] == [True] * (hvd.rank() > 0)
    assert hvd.load_from_primary(folder / "model.pt") == 7


def test_save_replaces_a_link_and_keeps_its_target(hvd, folder):
    torch.save(1, folder / "epoch1.pt")
    (folder / "latest.pt").symlink_to("epoch1.pt")
    if hvd.save_on_primary(2, folder / "latest.pt"):
        assert (torch.load(folder / "epoch1.pt"), torch.load(folder / "latest.pt")) == (1, 2)


def test_save_writes_into_a_pipe(hvd, folder):
    os.mkfifo(folder / "pipe")
    with open(os.open(folder / "pipe", os.O_RDONLY | os.O_NONBLOCK), "rb") as reader:
        if hvd.save_on_primary(2, folder / "pipe"):
            assert torch.load(io.BytesIO(reader.read())) == 2
    assert (folder / "pipe").is_fifo()


@pytest.mark.depends_on_size
def test_every_rank_loads_what_was_saved_last(hvd, folder):
    for epoch in range(3):
        weights = torch.full((300_000,), epoch + hvd.rank())
        hvd.save_on_primary({"weights": weights, "tied": weights[1:]}, folder / "best.pt")
    saved = hvd.load_from_primary(folder / "best.pt", "cpu", mmap=True)
    assert torch.equal(saved["weights"], torch.full((300_000,), 2))
    assert saved["tied"].data_ptr() == saved["weights"][1:].data_ptr()
    assert hvd.load_from_primary(f=folder / "best.pt", map_location="meta")["weights"].is_meta


@pytest.mark.parametrize("is_zip", [True, False], ids=["zip", "legacy"])
def test_ranks_may_read_different_parts_of_a_file(hvd, folder, small_blocks, is_zip):
    saved = list(torch.arange(600_000.0).split([1, 299_999, 300_000]))
    saved = [each.clone() for each in saved]
    hvd.save_on_primary(saved, folder / "model.pt", _use_new_zipfile_serialization=is_zip)
    for reader in range(2):
        if hvd.rank() == reader:
            loaded = hvd.load_from_primary(folder / "model.pt", weights_only=is_zip)
            torch.testing.assert_close(loaded, saved)
        else:
            with pytest.raises(ZeroDivisionError):
                hvd.load_from_primary(folder / "model.pt", lambda *_: 1 / 0, weights_only=is_zip)


def test_load_needs_little_more_memory_than_the_tensors(hvd, folder):
    def kilobytes(field):
        return int(re.search(rf"{field}:\s*(\d+)", Path("/proc/self/status").read_text())[1])

    hvd.save_on_primary([torch.ones(10 << 20), torch.ones(10 << 20)], folder / "model.pt")
    Path("/proc/self/clear_refs").write_text("5")  # resets the peak
    before = kilobytes("VmRSS")
    hvd.load_from_primary(folder / "model.pt")
    assert kilobytes("VmHWM") - before < 1.25 * 80 * 1024


def load_mebibytes(hvd, count):
    saved = [torch.full((1 << 18,), float(index)) for index in range(count)]
    hvd.save_on_primary(saved, file := io.BytesIO())
    file.seek(0)
    assert torch.equal(torch.stack(hvd.load_from_primary(file)), torch.stack(saved))


def test_small_file_needs_three_collectives(hvd, engine):
    load_mebibytes(hvd, 15)
    assert len(engine.calls) == 3  # two for the size, and one for the bytes


def test_large_file_is_sent_once_with_several_blocks_in_flight(hvd, engine, monkeypatch):
    in_flight, at_waits = {}, []
    start = broadcast_file.broadcast_async_

    def start_and_record(tensor, root_rank, name):
        handle = start(tensor, root_rank, name=name)
        in_flight[name] = tensor.nbytes

        def wait():
            at_waits.append((len(in_flight), sum(in_flight.values())))
            del in_flight[name]
            handle.wait()

        return argparse.Namespace(wait=wait)

    monkeypatch.setattr(broadcast_file, "broadcast_async_", start_and_record)
    load_mebibytes(hvd, 40)
    sent = [call.input.nbytes for call in engine.calls if re.search("tail|block", call.name)]
    assert sum(sent) >> 20 == 40
    # The tail comes first. The number of blocks in flight falls only at the end of the file.
    counts, sizes = zip(*at_waits[1:], strict=True)
    assert counts == tuple(min(10, left) for left in range(len(counts), 0, -1))
    assert max(sizes) >> 20 == 15


@pytest.mark.depends_on_size
def test_each_rank_may_seek_anywhere_in_the_file(hvd, small_blocks):
    content = random.Random(0).randbytes(2_000_000)
    generator = random.Random(hvd.rank())
    with broadcast_file.open_on_primary(io.BytesIO(content)) as file:
        for _ in range(10 + 10 * hvd.rank()):
            position = file.seek(generator.randrange(len(content)))
            length = generator.choice([1, 40_000, 700_000])
            assert file.read(length) == content[position : position + length]


@pytest.mark.parametrize("has_blocks", [False, True])
def test_every_rank_raises_an_error_in_the_middle_of_the_file(hvd, request, has_blocks):
    if has_blocks:
        request.getfixturevalue("small_blocks")

    class Damaged(io.BytesIO):
        def read(self, size):
            return failing(errno.EIO)() if 1 << 20 <= self.tell() < 2 << 20 else super().read(size)

    torch.save(torch.ones(1 << 20), file := Damaged())
    file.seek(0)
    with pytest.raises(OSError, match="Input/output error"):
        hvd.load_from_primary(file)
    load_mebibytes(hvd, 1)  # no operation has remained in flight


def test_load_reads_a_pipe(hvd):
    read_end, write_end = os.pipe()
    with open(read_end, "rb") as reader:
        with open(write_end, "wb") as writer:
            torch.save(7, writer)
        assert hvd.load_from_primary(reader) == 7


def test_collectives_of_a_load_carry_its_name(hvd, engine, folder):
    hvd.save_on_primary(1, folder / "model.pt")
    hvd.load_from_primary(folder / "model.pt")
    assert {name.partition(".")[0] for name in engine.names} == {"load_from_primary"}


def test_weights_only_applies_on_every_rank(hvd, folder):
    hvd.save_on_primary(options := argparse.Namespace(lr=0.1), folder / "options.pt")
    with pytest.raises(pickle.UnpicklingError, match="Weights only load failed"):
        hvd.load_from_primary(folder / "options.pt")
    assert hvd.load_from_primary(folder / "options.pt", weights_only=False) == options


def test_open_file_of_rank_0_yields_its_objects_in_turn(hvd, small_blocks):
    file = io.BytesIO()
    values = ["a" * 400_000, 2]
    for value in values:
        torch.save(value, file, _use_new_zipfile_serialization=False)
    file.seek(0)
    own = file if hvd.rank() == 0 else None
    assert [hvd.load_from_primary(own, weights_only=False) for _ in values] == values


def test_tar_file_is_loaded_as_by_torch_load(hvd, folder):
    members = {"storages": (0, []), "tensors": (0,), "pickle": ({"rank": hvd.rank()},)}
    with tarfile.open(path := folder / "resnet.pth", "w") as archive:
        for name, values in members.items():
            (folder / name).write_bytes(b"".join(pickle.dumps(value, 2) for value in values))
            archive.add(folder / name, name)
    assert torch.load(path, weights_only=False) == {"rank": hvd.rank()}
    assert hvd.load_from_primary(path, weights_only=False) == {"rank": 0}


def test_safetensors_file_is_loaded_as_by_torch_load(hvd, folder):
    path = folder / "model.safetensors"
    pytest.importorskip("safetensors.torch").save_file({"rank": torch.tensor([hvd.rank()])}, path)
    try:
        torch.load(path)
    except pickle.UnpicklingError:
        pytest.skip("this PyTorch does not load safetensors files")
    assert hvd.load_from_primary(path)["rank"].tolist() == [0]


def test_every_rank_raises_the_error_of_rank_0(hvd, folder):
    (folder / "empty").touch()
    if hvd.rank() > 0:
        torch.save(1, folder / "missing")
    (closed := io.BytesIO()).close()
    with pytest.raises((EOFError, pickle.UnpicklingError)) as empty:  # depends on PyTorch's release
        torch.load(folder / "empty")
    errors = {
        folder / "missing": (FileNotFoundError, "rank0/missing"),
        folder: (IsADirectoryError, "rank0"),
        folder / "empty": (empty.type, None),
        closed: (ValueError, "closed file"),
        None: (AttributeError, "read"),
    }
    for file, (kind, text) in errors.items():
        with pytest.raises(kind, match=text):
            hvd.load_from_primary(file)


def draw():
    return random.random(), numpy.random.rand(), torch.rand(1).item()


@pytest.mark.parametrize("seed", [0, numpy.int64(5), 2**32 - 1])
def test_set_seed_gives_all_ranks_the_numbers_of_one_process(hvd, seed):
    hvd.set_seed(seed)
    drawn = hvd.allgather_object(draw())
    for function in (random.seed, numpy.random.seed, torch.manual_seed):
        function(int(seed))
    assert drawn == [draw()] * hvd.size()


@pytest.mark.parametrize("seed", [None, -1, 2**32, 1.5, "1"])
def test_invalid_seed_is_rejected(hvd, seed):
    with pytest.raises(UsageError, match="set_seed: the seed must be an integer from 0 to"):
        hvd.set_seed(seed)
