"""Compresses gradients to train over a slow network.

    horarun -H host1:2,host2:2 python examples/05_slow_network.py
    horarun -np 2 --backend flat-tcp python examples/05_slow_network.py

The first command uses two hosts. The second treats each local rank as a separate host. The script
prints the accuracy, traffic and time of each codec. On a fast network, compression only adds time.
"""

import time
from pathlib import Path

import hora.torch as hvd
import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, RandomSampler, TensorDataset

STEPS = 150
BATCH_SIZE = 64
TEST_SIZE = 450


def sent_megabytes() -> float:
    """Returns the megabytes that this host has sent since boot, including loopback traffic."""
    counters = Path("/sys/class/net").glob("*/statistics/tx_bytes")
    return sum(int(counter.read_text()) for counter in counters) / 1e6


def train(pixels: torch.Tensor, labels: torch.Tensor, codec: hvd.Codec | None) -> float:
    """Trains a digit classifier and returns its test accuracy."""
    hvd.set_seed(1)
    model = nn.Sequential(nn.Linear(64, 256), nn.ReLU(), nn.Linear(256, 10))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
    optimizer = hvd.wrap_optimizer(optimizer, model, compression=codec or hvd.Compression.none)
    model = hvd.data_parallel(model)
    train_set = TensorDataset(pixels[TEST_SIZE:], labels[TEST_SIZE:])
    sampler = RandomSampler(train_set, num_samples=STEPS * BATCH_SIZE)
    loader = DataLoader(train_set, BATCH_SIZE, sampler=sampler)
    for inputs, targets in loader:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs), targets).backward()
        optimizer.step()
    return float((model(pixels[:TEST_SIZE]).argmax(1) == labels[:TEST_SIZE]).float().mean())


def main() -> None:
    hvd.init()
    digits = load_digits()
    pixels = torch.tensor(digits.data / 16).float()
    labels = torch.tensor(digits.target)
    # Codecs normally apply only between hosts. On a single host, force them on to try them out.
    options = {"inside_hosts": hvd.cross_size() == 1}
    for codec in (None, hvd.Int8(**options), hvd.Int4(**options), hvd.TopK(share=0.02, **options)):
        start = time.perf_counter()
        sent_before = sent_megabytes()
        accuracy = train(pixels, labels, codec)
        sent = sent_megabytes() - sent_before
        seconds = time.perf_counter() - start
        name = type(codec).__name__ if codec else "uncompressed"
        hvd.print_rank0(f"{name:12} accuracy {accuracy:.3f}, {sent:7.2f} MB, {seconds:6.2f} s")


if __name__ == "__main__":
    main()
