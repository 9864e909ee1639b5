"""Compares synchronous and asynchronous parameter server training when one rank is slow.

    horarun -np 4 --servers 1 python examples/08_straggler.py

In synchronous training, all ranks wait for the straggler. In asynchronous training no rank waits,
so the model sees more samples in the same time and reaches a higher accuracy.
"""

import math
import time

import hora.torch as hvd
import torch
from sklearn.datasets import load_digits
from torch import nn

SECONDS = 1.5
PAUSE_S = 0.05
BATCH_SIZE = 16
TEST_SIZE = 450


def train(pixels: torch.Tensor, labels: torch.Tensor, staleness: float) -> tuple[float, float]:
    """Trains for SECONDS and returns the test accuracy and the samples per second."""
    torch.manual_seed(1)
    model = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
    # No rank holds the averaged gradients, so wrap_optimizer does not apply.
    optimizer = hvd.DistributedOptimizer(
        torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9),
        model.named_parameters(),
        algorithm=hvd.ParameterServer(staleness=staleness),
    )
    generator = torch.Generator().manual_seed(hvd.rank())
    samples = 0
    hvd.barrier()
    end = time.monotonic() + SECONDS
    while time.monotonic() < end:
        if hvd.rank() == 0:
            time.sleep(PAUSE_S)
        indices = torch.randint(TEST_SIZE, len(labels), (BATCH_SIZE,), generator=generator)
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(pixels[indices]), labels[indices]).backward()
        optimizer.step()
        samples += BATCH_SIZE
    optimizer.flush()  # every rank gets the server's current parameters
    accuracy = (model(pixels[:TEST_SIZE]).argmax(1) == labels[:TEST_SIZE]).float().mean()
    return float(accuracy), float(hvd.allreduce(torch.tensor(samples), op=hvd.Sum)) / SECONDS


def main() -> None:
    hvd.init()
    digits = load_digits()
    pixels = torch.tensor(digits.data / 16).float()
    labels = torch.tensor(digits.target)
    for mode, staleness in {"synchronous": 0, "asynchronous": math.inf}.items():
        accuracy, rate = train(pixels, labels, staleness)
        hvd.print_rank0(f"{mode:12} accuracy {accuracy:.3f}, {rate:8.1f} samples per second")


if __name__ == "__main__":
    main()
