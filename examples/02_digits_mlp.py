"""Trains a small MLP on handwritten digits, on any number of ranks.

    horarun -np 2 python examples/02_digits_mlp.py
    horarun -np 2 python examples/02_digits_mlp.py --dataset mnist

The default dataset (1797 images of 8 x 8 pixels) ships with scikit-learn, so nothing is downloaded.
MNIST (70,000 images of 28 x 28 pixels) is by Yann LeCun, Corinna Cortes and Christopher Burges.
Each host reads its four IDX files from --data-dir, and downloads the missing ones (12 MB).

The ranks divide the rows of each call of the model, so the results differ from those of one process
only by rounding errors, which grow in a long run. To verify this, rank 0 repeats the training alone
and compares the two models. This model is too small to train much faster on a second rank.
"""

import argparse
import gzip
import math
import os
import statistics
import struct
import tempfile
import time
import zlib
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from http.client import HTTPException
from pathlib import Path
from urllib.request import urlopen

import hora.torch as hvd
import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

HIDDEN_SIZES = (128, 64)
CLASSES = 10
TEST_BATCH_SIZE = 512
MNIST_URL = "https://ossci-datasets.s3.amazonaws.com/mnist"  # the mirror that torchvision uses
MNIST_FILES = {  # with the shape of one sample
    "train-images-idx3-ubyte": (28, 28),
    "train-labels-idx1-ubyte": (),
    "t10k-images-idx3-ubyte": (28, 28),
    "t10k-labels-idx1-ubyte": (),
}
IDX_UINT8 = 0x0800  # the magic number of an IDX file, without its number of dimensions

Splits = tuple[TensorDataset, TensorDataset]  # the training set and the test set


class DatasetError(Exception):
    """A file of MNIST is unavailable or invalid."""


@dataclass
class TrainingResult:
    """The trained model and its metrics."""

    model: nn.Module
    loss: float  # mean of the last epoch's batches
    accuracy: float  # on the test split
    samples_per_s: float  # over all epochs, excluding evaluation


def positive_int(text: str) -> int:
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"{text!r} is not a positive integer")
    return int(text)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0])
    parser.add_argument(
        "--epochs", type=positive_int, default=10, help="number of epochs (%(default)s)"
    )
    parser.add_argument(
        "--batch-size",
        type=positive_int,
        default=64,
        help="global batch size, split across the ranks (%(default)s)",
    )
    parser.add_argument("--lr", type=float, default=0.05, help="learning rate (%(default)s)")
    parser.add_argument("--momentum", type=float, default=0.9, help="SGD momentum (%(default)s)")
    parser.add_argument("--seed", type=int, default=1, help="random seed (%(default)s)")
    parser.add_argument(
        "--check",
        action=argparse.BooleanOptionalAction,
        default=True,
        help="compare the result with single-process training (default)",
    )
    parser.add_argument(
        "--dataset", choices=["digits", "mnist"], default="digits", help="dataset (%(default)s)"
    )
    parser.add_argument(
        "--data-dir",
        default="~/.cache/hora/mnist",
        help="directory of MNIST's IDX files, plain or with .gz (%(default)s)",
    )
    parser.add_argument(
        "--data-url", default=MNIST_URL, help="source of the missing files (%(default)s)"
    )
    args = parser.parse_args()
    defaults = parser.get_default("data_dir"), parser.get_default("data_url")
    if args.dataset != "mnist" and (args.data_dir, args.data_url) != defaults:
        parser.error("--data-dir and --data-url need --dataset mnist")
    if min(args.lr, args.momentum) < 0:
        parser.error("--lr and --momentum must not be negative")
    return args


def load_data() -> Splits:
    """Returns scikit-learn's digits, with pixels scaled to [0, 1]."""
    digits = load_digits()
    pixels = torch.tensor(digits.data / 16.0, dtype=torch.float32)
    labels = torch.tensor(digits.target)
    order = torch.randperm(len(labels), generator=torch.Generator().manual_seed(0))
    train = order[360:]
    test = order[:360]
    return TensorDataset(pixels[train], labels[train]), TensorDataset(pixels[test], labels[test])


def read_idx(path: Path, sample_shape: tuple[int, ...]) -> torch.Tensor:
    """Returns the samples of an IDX file. Raises ValueError if its content is invalid."""
    content = path.read_bytes()
    header = struct.Struct(f">{2 + len(sample_shape)}I")
    try:
        if path.suffix == ".gz":
            content = gzip.decompress(content)
        magic, *shape = header.unpack_from(content)
    except (gzip.BadGzipFile, EOFError, zlib.error, struct.error) as error:
        raise ValueError(f"the file is truncated or has another format ({error})") from None
    if magic != IDX_UINT8 + len(shape) or tuple(shape[1:]) != sample_shape or shape[0] == 0:
        raise ValueError("the file does not have MNIST's IDX header")
    values = bytearray(content[header.size :])
    if len(values) != math.prod(shape):
        raise ValueError(f"the file has {len(values)} values instead of {math.prod(shape)}")
    return torch.frombuffer(values, dtype=torch.uint8).view(shape)


def mnist_path(directory: Path, name: str) -> Path:
    """Returns the path of the plain file if it exists, and otherwise that of the compressed one."""
    return directory / (name if os.path.exists(directory / name) else f"{name}.gz")


def download_mnist(directory: Path, base_url: str) -> None:
    """Downloads the missing files. A file gets its final name only if it is complete and valid."""
    for name, sample_shape in MNIST_FILES.items():
        path = mnist_path(directory, name)
        if os.path.exists(path):
            continue
        url = f"{base_url.rstrip('/')}/{path.name}"
        print(f"downloading {url}", flush=True)
        try:
            directory.mkdir(parents=True, exist_ok=True)
            with tempfile.TemporaryDirectory(dir=directory) as temporary:
                download = Path(temporary, path.name)
                with urlopen(url, timeout=30) as response:
                    download.write_bytes(response.read())
                read_idx(download, sample_shape)
                download.replace(path)
        except (OSError, HTTPException, ValueError) as error:
            raise DatasetError(
                f"cannot download {url} to {directory}: {error}. "
                "Pass another --data-url, or a --data-dir that has MNIST's four files."
            ) from None


def read_mnist(directory: Path) -> Splits:
    """Returns MNIST, with flattened images and pixels scaled to [0, 1]."""

    def read(name: str) -> torch.Tensor:
        path = mnist_path(directory, name)
        try:
            return read_idx(path, MNIST_FILES[name])
        except (OSError, ValueError) as error:
            message = f"cannot read {path}: {error}. Delete the file to download it again."
            raise DatasetError(message) from None

    def split(prefix: str) -> TensorDataset:
        images, labels = read(f"{prefix}-images-idx3-ubyte"), read(f"{prefix}-labels-idx1-ubyte")
        if len(images) != len(labels) or labels.max() >= CLASSES:
            raise DatasetError(
                f"{directory / prefix}-*: expected one label from 0 to 9 for each of "
                f"{len(images)} images, but found {len(labels)} labels up to {int(labels.max())}"
            )
        return TensorDataset(images.flatten(1) / 255, labels.long())

    return split("train"), split("t10k")


def load_mnist(directory: Path, base_url: str) -> Splits:
    """Downloads MNIST on one rank of each host, and reads it on all ranks."""
    message = ""
    if hvd.local_rank() == 0:
        try:
            download_mnist(directory, base_url)
        except DatasetError as error:
            message = str(error)
    # The other ranks wait for the download here, and learn whether it has failed.
    if failures := [each for each in hvd.allgather_object(message) if each]:
        raise DatasetError(failures[0])
    return read_mnist(directory)


def make_model(seed: int, pixels: int = 64) -> nn.Module:
    hvd.set_seed(seed)
    return nn.Sequential(
        nn.Linear(pixels, HIDDEN_SIZES[0]),
        nn.ReLU(),
        nn.Linear(HIDDEN_SIZES[0], HIDDEN_SIZES[1]),
        nn.ReLU(),
        nn.Linear(HIDDEN_SIZES[1], CLASSES),
        nn.LogSoftmax(dim=1),
    )


def make_optimizer(model: nn.Module, args: argparse.Namespace) -> torch.optim.Optimizer:
    return torch.optim.SGD(model.parameters(), lr=args.lr, momentum=args.momentum)


def make_loader(train_set: TensorDataset, args: argparse.Namespace) -> DataLoader:
    return DataLoader(train_set, args.batch_size, shuffle=True, drop_last=True)


def train_epoch(
    model: nn.Module, optimizer: torch.optim.Optimizer, loader: DataLoader
) -> Iterator[float]:
    """Trains for one epoch and yields the loss of each step. Works with one process or many."""
    criterion = nn.NLLLoss()
    for pixels, labels in loader:
        optimizer.zero_grad()
        loss = criterion(model(pixels), labels)
        loss.backward()
        optimizer.step()
        yield loss.item()


@torch.no_grad()
def is_correct(model: nn.Module, pixels: torch.Tensor, labels: torch.Tensor) -> torch.Tensor:
    return model(pixels).argmax(dim=1) == labels


def train_together(args: argparse.Namespace, data: Splits | None = None) -> TrainingResult:
    """Trains on all ranks, by default on scikit-learn's digits."""
    train_set, test_set = data or load_data()
    model = make_model(args.seed, pixels=train_set.tensors[0].shape[1])
    optimizer = hvd.wrap_optimizer(make_optimizer(model, args), model)
    model = hvd.data_parallel(model)
    loader = make_loader(train_set, args)
    test_loader = DataLoader(test_set, TEST_BATCH_SIZE)

    samples = len(loader) * args.batch_size
    with ProgressReporter(args.epochs, len(loader)) as report:
        seconds = 0.0
        for epoch in range(1, args.epochs + 1):
            start = time.perf_counter()
            loss = statistics.fmean(report.track(train_epoch(model, optimizer, loader)))
            elapsed = time.perf_counter() - start
            seconds += elapsed
            correct = [is_correct(model, *batch) for batch in test_loader]
            accuracy = float(torch.cat(correct).float().mean())
            report.epoch(epoch, loss, accuracy, samples / elapsed)
    return TrainingResult(model, loss, accuracy, samples * args.epochs / seconds)


def train_alone(args: argparse.Namespace, data: Splits | None = None) -> TrainingResult:
    """Trains in this process only, without hora."""
    train_set, test_set = data or load_data()
    model = make_model(args.seed, pixels=train_set.tensors[0].shape[1])
    optimizer = make_optimizer(model, args)
    loader = make_loader(train_set, args)
    test_loader = DataLoader(test_set, TEST_BATCH_SIZE)

    seconds = 0.0
    for _ in range(args.epochs):
        start = time.perf_counter()
        loss = statistics.fmean(train_epoch(model, optimizer, loader))
        seconds += time.perf_counter() - start
        correct = [is_correct(model, *batch) for batch in test_loader]
        accuracy = float(torch.cat(correct).float().mean())
    samples = len(loader) * args.batch_size
    return TrainingResult(model, loss, accuracy, samples * args.epochs / seconds)


class ProgressReporter:
    """Reports progress on rank 0, with a progress bar if the output is a terminal."""

    def __init__(self, epochs: int, batches: int) -> None:
        self._is_rank0 = hvd.rank() == 0
        self._bar = None
        if self._is_rank0:
            from rich.console import Console
            from rich.progress import BarColumn, MofNCompleteColumn, Progress, TimeRemainingColumn

            # horarun pipes the output, and sets HORA_TERMINAL if its own output is a terminal.
            console = Console(force_terminal="HORA_TERMINAL" in os.environ or None)
            if console.is_terminal:
                self._bar = Progress(
                    "{task.description}",
                    BarColumn(),
                    MofNCompleteColumn(),
                    TimeRemainingColumn(),
                    console=console,
                )
                self._task = self._bar.add_task("training", total=epochs * batches)

    def __enter__(self) -> "ProgressReporter":
        if self._bar:
            self._bar.start()
        return self

    def __exit__(self, *_: object) -> None:
        if self._bar:
            self._bar.stop()

    def track(self, losses: Iterable[float]) -> Iterator[float]:
        for loss in losses:
            yield loss
            if self._bar:
                self._bar.advance(self._task)

    def epoch(self, number: int, loss: float, accuracy: float, samples_per_s: float) -> None:
        line = (
            f"epoch {number:3}  loss {loss:.4f}  test accuracy {accuracy:6.2%}  "
            f"{samples_per_s:,.0f} samples/s"
        )
        if self._bar:
            self._bar.console.print(line, highlight=False)
        elif self._is_rank0:
            print(line, flush=True)


def compare(distributed: TrainingResult, baseline: TrainingResult, ranks: int) -> str:
    difference = max(
        float((a - b).detach().abs().max())
        for a, b in zip(distributed.model.parameters(), baseline.model.parameters(), strict=True)
    )
    return (
        f"{ranks} ranks against 1 process on the same global batches: "
        f"loss {distributed.loss:.6f} / {baseline.loss:.6f}, "
        f"accuracy {distributed.accuracy:.2%} / {baseline.accuracy:.2%}, "
        f"largest parameter difference {difference:.1e}, "
        f"speed x{distributed.samples_per_s / baseline.samples_per_s:.2f}"
    )


def main() -> None:
    args = parse_arguments()
    torch.set_num_threads(1)  # more threads only slow down a model this small
    hvd.init()
    directory = Path(os.path.expanduser(args.data_dir))
    try:
        data = load_mnist(directory, args.data_url) if args.dataset == "mnist" else load_data()
    except DatasetError as error:
        raise SystemExit(str(error)) from None
    samples = len(data[0])
    if args.batch_size > samples:
        raise SystemExit(f"--batch-size {args.batch_size} exceeds the {samples} training samples")
    distributed = train_together(args, data)
    # The other ranks have finished, so they do not affect the timing of the baseline.
    if args.check and hvd.rank() == 0:
        print(compare(distributed, train_alone(args, data), hvd.size()), flush=True)


if __name__ == "__main__":
    main()
