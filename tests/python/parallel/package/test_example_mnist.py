"""The digits example with --dataset mnist, on generated IDX files and a loopback server."""

from __future__ import annotations

import gzip
import re
import runpy
import struct
import sys
import threading
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from importlib.util import find_spec
from pathlib import Path
from types import ModuleType, SimpleNamespace

import numpy
import pytest

pytestmark = [
    pytest.mark.ranks(2),
    pytest.mark.cpu_only("the example creates its data on the CPU"),
]

EXAMPLE = str(Path(__file__).parents[4] / "examples" / "02_digits_mlp.py")
IMAGES, LABELS = "train-images-idx3-ubyte", "train-labels-idx1-ubyte"
Run = Callable[..., str]


def idx(values: numpy.ndarray) -> bytes:
    header = struct.pack(f">4B{values.ndim}I", 0, 0, 8, values.ndim, *values.shape)
    return header + values.astype(numpy.uint8).tobytes()


def idx_files() -> dict[str, bytes]:
    """Returns the four files by name. The label of an image determines its white rows."""
    files = {}
    for prefix, count in (("train", 200), ("t10k", 31)):
        labels = numpy.arange(count) % 10
        rows = numpy.arange(28) // 2 == labels[:, None]
        files[f"{prefix}-images-idx3-ubyte"] = idx(rows[:, :, None] * numpy.full(28, 255))
        files[f"{prefix}-labels-idx1-ubyte"] = idx(labels)
    return files


class Handler(BaseHTTPRequestHandler):
    server: Mirror

    def do_GET(self) -> None:
        self.server.requests.append(self.path)
        self.send_response_only(200 if self.path in self.server.files else 404)
        self.end_headers()
        self.wfile.write(self.server.files.get(self.path, b""))


class Mirror(HTTPServer):
    """Serves the compressed files, and records the requested paths."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.files = {f"/{name}.gz": gzip.compress(data) for name, data in idx_files().items()}
        self.requests: list[str] = []


@pytest.fixture
def mirror() -> Iterator[Mirror]:
    with Mirror() as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()


@pytest.fixture
def directory(hvd: ModuleType, tmp_path: Path) -> Path:
    """Returns the data directory of this host, which does not exist yet."""
    return hvd.allgather_object(tmp_path)[hvd.rank() - hvd.local_rank()] / "mnist"


@pytest.fixture
def run(
    hvd: ModuleType,
    mirror: Mirror,
    directory: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> Run:
    """Returns a function that runs the example with more options, and returns rank 0's output."""
    # MNIST does not need scikit-learn, whose import takes longer than the training.
    stub = SimpleNamespace(load_digits=None, __spec__=find_spec("sklearn"))
    for name in ("sklearn", "sklearn.datasets"):
        monkeypatch.setitem(sys.modules, name, stub)
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    source = [f"--data-dir={directory}", f"--data-url=http://127.0.0.1:{mirror.server_port}/"]

    def run(*options: str) -> str:
        monkeypatch.setattr(sys, "argv", [EXAMPLE, "--dataset=mnist", *source, *options])
        runpy.run_path(EXAMPLE, run_name="__main__")
        return hvd.broadcast_object(capsys.readouterr().out, root_rank=0)

    return run


def store(hvd: ModuleType, directory: Path, files: dict[str, bytes]) -> None:
    if hvd.local_rank() == 0:
        directory.mkdir()
        for name, content in files.items():
            (directory / name).write_bytes(content)


def test_training_matches_one_process(run: Run) -> None:
    printed = run("--epochs=4", "--batch-size=20")
    assert "accuracy 100.00% / 100.00%" in printed
    assert float(re.search(r"difference (\S+),", printed)[1]) <= 1e-5


def test_a_host_downloads_each_file_once(hvd: ModuleType, run: Run, mirror: Mirror) -> None:
    run("--epochs=1")
    run("--epochs=1")
    assert mirror.requests == (list(mirror.files) if hvd.local_rank() == 0 else [])


def test_plain_files_need_no_download(
    hvd: ModuleType, run: Run, mirror: Mirror, directory: Path
) -> None:
    store(hvd, directory, idx_files())
    assert "test accuracy" in run("--epochs=1")
    assert mirror.requests == []


@pytest.mark.parametrize(
    ("files", "reason"),
    [
        ({}, "404"),
        ({f"/{IMAGES}.gz": b"<html>Sign in</html>"}, "another format"),
        ({f"/{IMAGES}.gz": gzip.compress(bytes(1000))[:-9]}, "truncated"),
    ],
)
def test_failed_download_ends_all_ranks_and_leaves_no_file(
    run: Run, mirror: Mirror, directory: Path, files: dict[str, bytes], reason: str
) -> None:
    mirror.files = files
    with pytest.raises(SystemExit, match=f"cannot download .*{IMAGES}.*: .*{reason}.*--data-dir"):
        run()
    assert list(directory.iterdir()) == []


@pytest.mark.parametrize(
    ("files", "message"),
    [
        ({IMAGES: b""}, f"{IMAGES}: the file is truncated"),
        ({IMAGES: idx(numpy.zeros((200, 8, 8)))}, "does not have MNIST's IDX header"),
        ({LABELS: idx(numpy.zeros(200))[:-1]}, "199 values instead of 200"),
        ({LABELS: idx(numpy.zeros(199))}, "200 images, but found 199 labels"),
        ({LABELS: idx(numpy.full(200, 10))}, "labels up to 10"),
    ],
)
def test_invalid_file(
    hvd: ModuleType, run: Run, directory: Path, files: dict[str, bytes], message: str
) -> None:
    store(hvd, directory, idx_files() | files)
    with pytest.raises(SystemExit, match=message):
        run()


def test_batch_must_fit_in_the_training_set(run: Run) -> None:
    with pytest.raises(SystemExit, match="--batch-size 400 exceeds the 200 training samples"):
        run("--batch-size=400")


def test_data_options_need_mnist(run: Run, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        run("--dataset=digits")
    assert "need --dataset mnist" in capsys.readouterr().err
