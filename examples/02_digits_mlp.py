"""Trains a small MLP on handwritten digits, on any number of ranks.

    horarun -np 2 python examples/02_digits_mlp.py

The dataset (1797 images of 8 x 8 pixels) ships with scikit-learn, so nothing is downloaded. The
global batch size does not depend on the number of ranks, so the result does not either. To verify
this, rank 0 repeats the training in a single process and compares the two models. This model is
too small to train much faster on a second rank.
"""

import argparse
import os
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

import hora.torch as hvd
import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, Subset, TensorDataset

SIZES = (64, 128, 64, 10)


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
    return parser.parse_args()


def load_data() -> tuple[TensorDataset, TensorDataset]:
    """Returns the training and test sets, with pixels scaled to [0, 1]."""
    digits = load_digits()
    pixels = torch.tensor(digits.data / 16.0, dtype=torch.float32)
    labels = torch.tensor(digits.target)
    order = torch.randperm(len(labels), generator=torch.Generator().manual_seed(0))
    train, test = order[360:], order[:360]
    return TensorDataset(pixels[train], labels[train]), TensorDataset(pixels[test], labels[test])


def make_model(seed: int) -> nn.Module:
    torch.manual_seed(seed)
    return nn.Sequential(
        nn.Linear(SIZES[0], SIZES[1]),
        nn.ReLU(),
        nn.Linear(SIZES[1], SIZES[2]),
        nn.ReLU(),
        nn.Linear(SIZES[2], SIZES[3]),
        nn.LogSoftmax(dim=1),
    )


def make_optimizer(model: nn.Module, args: argparse.Namespace) -> torch.optim.Optimizer:
    return torch.optim.SGD(model.parameters(), lr=args.lr, momentum=args.momentum)


def train_epoch(
    model: nn.Module, optimizer: torch.optim.Optimizer, batches: Iterable[list[torch.Tensor]]
) -> float:
    """Trains for one epoch and returns the mean loss. Works with one process or many."""
    criterion = nn.NLLLoss()
    losses = []
    for pixels, labels in batches:
        optimizer.zero_grad()
        loss = criterion(model(pixels), labels)
        loss.backward()
        optimizer.step()
        losses.append(loss.detach())
    return float(torch.stack(losses).mean())


@torch.no_grad()
def count_correct(model: nn.Module, data: Iterable[list[torch.Tensor]]) -> int:
    return sum(int((model(pixels).argmax(dim=1) == labels).sum()) for pixels, labels in data)


def train_together(args: argparse.Namespace) -> TrainingResult:
    """Trains on all ranks."""
    train_set, test_set = load_data()
    loader = hvd.DistributedDataLoader(
        train_set, args.batch_size // hvd.size(), seed=args.seed, drop_last=True
    )
    # With even=False, every test sample is evaluated exactly once, without padding.
    test_sampler = hvd.DistributedSampler(test_set, shuffle=False, even=False)
    test_loader = DataLoader(test_set, batch_size=512, sampler=test_sampler)

    model = make_model(args.seed + hvd.rank())  # differs between ranks until the broadcast
    optimizer = hvd.DistributedOptimizer(
        make_optimizer(model, args), named_parameters=model.named_parameters()
    )
    hvd.broadcast_parameters(model, root_rank=0)
    hvd.broadcast_optimizer_state(optimizer, root_rank=0)

    with ProgressReporter(args.epochs, len(loader)) as report:
        seconds = 0.0
        for epoch in range(1, args.epochs + 1):
            start = time.perf_counter()
            loss = hvd.metric_average(train_epoch(model, optimizer, report.track(loader)))
            elapsed = time.perf_counter() - start
            seconds += elapsed
            correct = hvd.allreduce(torch.tensor(count_correct(model, test_loader)), op=hvd.Sum)
            accuracy = correct.item() / len(test_set)
            samples = len(loader) * loader.batch_size * hvd.size()
            report.epoch(epoch, loss, accuracy, samples / elapsed)
    return TrainingResult(model, loss, accuracy, samples * args.epochs / seconds)


def train_alone(args: argparse.Namespace) -> TrainingResult:
    """Trains in this process only, on the same global batches in the same order."""
    train_set, test_set = load_data()
    batch_size = args.batch_size // hvd.size() * hvd.size()
    sampler = hvd.DistributedSampler(
        train_set, num_replicas=1, rank=0, seed=args.seed, drop_last=True
    )
    batches_per_epoch = len(train_set) // hvd.size() // (batch_size // hvd.size())
    model = make_model(args.seed)
    optimizer = make_optimizer(model, args)
    seconds = 0.0
    for epoch in range(args.epochs):
        sampler.set_epoch(epoch)
        order = list(sampler)[: batches_per_epoch * batch_size]
        loader = DataLoader(Subset(train_set, order), batch_size=batch_size)
        start = time.perf_counter()
        loss = train_epoch(model, optimizer, loader)
        seconds += time.perf_counter() - start
    accuracy = count_correct(model, DataLoader(test_set, batch_size=512)) / len(test_set)
    return TrainingResult(model, loss, accuracy, len(order) * args.epochs / seconds)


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
                    "{task.description}", BarColumn(), MofNCompleteColumn(), TimeRemainingColumn(),
                    console=console,
                )  # fmt: skip
                self._task = self._bar.add_task("training", total=epochs * batches)

    def __enter__(self) -> "ProgressReporter":
        if self._bar:
            self._bar.start()
        return self

    def __exit__(self, *_: object) -> None:
        if self._bar:
            self._bar.stop()

    def track(self, batches: Iterable[list[torch.Tensor]]) -> Iterator[list[torch.Tensor]]:
        for batch in batches:
            yield batch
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
    if not 0 < hvd.size() <= args.batch_size:
        raise SystemExit(f"--batch-size {args.batch_size} is less than one sample per rank")
    distributed = train_together(args)
    # The other ranks have finished, so they do not affect the timing of the baseline.
    if args.check and hvd.rank() == 0:
        print(compare(distributed, train_alone(args), hvd.size()), flush=True)


if __name__ == "__main__":
    main()
