"""Compares three ways to train when one rank is slow.

    horarun -np 4 --servers 1 python examples/08_straggler.py

With synchronous parameter servers, all ranks wait for the straggler. With asynchronous ones, no
rank waits, so the model sees more samples in the same time and reaches a higher accuracy.
data_parallel with shares="auto" stays synchronous and needs no server: it gives the straggler fewer
rows of each batch.
"""

import math
import time
from functools import partial

import hora.torch as hvd
import torch
from sklearn.datasets import load_digits
from torch import nn

SECONDS = 1.5  # with parameter servers
STEPS = 150  # with shares
PAUSE_PER_SAMPLE_S = 0.003  # on rank 0
BATCH_SIZE = 16  # per rank
TEST_SIZE = 450


class Classifier(nn.Sequential):
    """A digit classifier that trains slowly on rank 0."""

    def __init__(self) -> None:
        super().__init__(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
        self.samples = 0  # that this rank has trained on

    def forward(self, pixels: torch.Tensor) -> torch.Tensor:
        if self.training:
            self.samples += len(pixels)
            if hvd.rank() == 0:
                time.sleep(PAUSE_PER_SAMPLE_S * len(pixels))
        return super().forward(pixels)


def train_with_servers(
    model: nn.Module, pixels: torch.Tensor, labels: torch.Tensor, staleness: float
) -> float:
    """Trains on each rank's own batches, and returns the duration in seconds."""
    # No rank holds the averaged gradients, so wrap_optimizer does not apply.
    optimizer = hvd.DistributedOptimizer(
        torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9),
        model.named_parameters(),
        algorithm=hvd.ParameterServer(staleness=staleness),
    )
    generator = torch.Generator().manual_seed(hvd.rank())
    hvd.barrier()
    end = time.monotonic() + SECONDS
    while time.monotonic() < end:
        indices = torch.randint(TEST_SIZE, len(labels), (BATCH_SIZE,), generator=generator)
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(pixels[indices]), labels[indices]).backward()
        optimizer.step()
    optimizer.flush()  # every rank gets the server's current parameters
    return SECONDS


def train_with_shares(model: nn.Module, pixels: torch.Tensor, labels: torch.Tensor) -> float:
    """Trains on batches that all ranks divide, and returns the duration in seconds."""
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
    optimizer = hvd.wrap_optimizer(optimizer, model)
    model = hvd.data_parallel(model, shares="auto")
    start = time.monotonic()
    for _ in range(STEPS):
        indices = torch.randint(TEST_SIZE, len(labels), (BATCH_SIZE * hvd.size(),))
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(pixels[indices]), labels[indices]).backward()
        optimizer.step()
    return time.monotonic() - start


def main() -> None:
    hvd.init()
    digits = load_digits()
    pixels = torch.tensor(digits.data / 16).float()
    labels = torch.tensor(digits.target)
    modes = {
        "synchronous": partial(train_with_servers, staleness=0),
        "asynchronous": partial(train_with_servers, staleness=math.inf),
        "shares": train_with_shares,
    }
    for mode, train in modes.items():
        hvd.set_seed(1)
        model = Classifier()
        seconds = train(model, pixels, labels)
        samples = int(hvd.allreduce(torch.tensor(model.samples), op=hvd.Sum))
        accuracy = (model.eval()(pixels[:TEST_SIZE]).argmax(1) == labels[:TEST_SIZE]).float().mean()
        hvd.print_rank0(
            f"{mode:12} accuracy {accuracy:.3f}, {samples / seconds:8.1f} samples per second, "
            f"{model.samples / samples:5.1%} of them on the straggler"
        )


if __name__ == "__main__":
    main()
