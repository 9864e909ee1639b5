"""Trains one model in four ways and compares speed and results. `make run` runs this script.

    horarun -np 2 python examples/00_demo.py

The model predicts the next character of Python's built-in manual, so nothing is downloaded. It is
trained with AdamW in one process, and on all ranks with PyTorch's DDP on Gloo, with hora's
data_parallel, and with hora's ShardedUpdate added, in which each rank updates only its share of the
parameters. Every process uses one thread. The runs see the same batches and are interleaved, so
that a change in the machine's load affects all of them.
"""

import argparse
import copy
import itertools
import statistics
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from pydoc_data.topics import topics

import hora.torch as hvd
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import parameters_to_vector
from torch.utils.data import DataLoader

CONTEXT = 8
EMBEDDING = 32
WIDTH = 1280
GLOBAL_BATCH = 256
STEPS_PER_ROUND = 4
TOLERANCE = 1e-4  # The runs add the same gradients in different orders.


@dataclass
class Run:
    """One way to train the model, and the time of each of its steps."""

    name: str
    model: nn.Module
    optimizer: torch.optim.Optimizer
    batches: Iterator[torch.Tensor]
    ranks: int
    step_seconds: list[float] = field(default_factory=list)

    def train(self, steps: int) -> None:
        for batch in itertools.islice(self.batches, steps):
            start = time.perf_counter()
            self.optimizer.zero_grad()
            compute_loss(self.model, batch).backward()
            self.optimizer.step()
            self.step_seconds.append(time.perf_counter() - start)


def compute_loss(model: nn.Module, samples: torch.Tensor) -> torch.Tensor:
    return nn.functional.cross_entropy(model(samples[:, :-1]), samples[:, -1])


@torch.no_grad()
def compute_test_loss(run: Run, samples: torch.Tensor) -> torch.Tensor:
    """Runs on one rank alone, so it calls the module inside data_parallel or DDP."""
    return compute_loss(getattr(run.model, "module", run.model), samples)


def load_samples() -> tuple[torch.Tensor, int]:
    """Returns every window of CONTEXT + 1 characters, shuffled, and the size of the alphabet."""
    text = " ".join(" ".join(topics.values()).split()).encode()
    alphabet, tokens = torch.tensor(list(text)).unique(return_inverse=True)
    windows = tokens.unfold(0, CONTEXT + 1, 1)
    return windows[torch.randperm(len(windows))], len(alphabet)


def make_runs(loader: DataLoader, alphabet_size: int) -> tuple[Run, ...]:
    """Returns the runs, starting with the single process, all with the same initial weights."""
    model = nn.Sequential(
        nn.Embedding(alphabet_size, EMBEDDING),
        nn.Flatten(),
        nn.Linear(CONTEXT * EMBEDDING, WIDTH),
        nn.GELU(),
        nn.Linear(WIDTH, WIDTH),
        nn.GELU(),
        nn.Linear(WIDTH, alphabet_size),
    )
    hvd.broadcast_parameters(model, root_rank=0)
    single, on_gloo, averaged, sharded = (copy.deepcopy(model) for _ in range(4))

    def adamw(module: nn.Module) -> torch.optim.Optimizer:
        # A large epsilon keeps AdamW from amplifying the rounding errors of tiny gradients.
        return torch.optim.AdamW(module.parameters(), lr=2e-3, eps=1e-4)

    def on_hora(name: str, module: nn.Module, algorithm: hvd.Strategy | None) -> Run:
        optimizer = hvd.wrap_optimizer(adamw(module), module, algorithm=algorithm)
        return Run(name, hvd.data_parallel(module), optimizer, iter(loader), hvd.size())

    ddp = DistributedDataParallel(on_gloo)
    parts = (batch.chunk(hvd.size())[hvd.rank()] for batch in loader)
    return (
        Run("one process", single, adamw(single), iter(loader), ranks=1),
        Run("DDP on Gloo", ddp, adamw(ddp), parts, hvd.size()),
        on_hora("hora", averaged, None),
        on_hora("hora, sharded", sharded, hvd.ShardedUpdate()),
    )


@torch.no_grad()
def report(runs: tuple[Run, ...], test_samples: torch.Tensor) -> bool:
    """Prints each run's median step time and test loss. Returns whether the weights agree."""
    baseline = statistics.median(runs[0].step_seconds)
    print(f"\n{'':13} {'ranks':>5} {'ms/step':>8} {'speedup':>8} {'test loss':>10}")
    for run in runs:
        seconds = statistics.median(run.step_seconds)
        loss = compute_test_loss(run, test_samples)
        speedup = baseline / seconds
        print(f"{run.name:13} {run.ranks:5} {1000 * seconds:8.1f} {speedup:7.2f}x {loss:10.4f}")
    weights = torch.stack([parameters_to_vector(run.model.parameters()) for run in runs])
    difference = float((weights - weights[0]).abs().max())
    verdict = "agree" if difference <= TOLERANCE else "DIFFER"
    print(f"\nThe results {verdict}: the largest difference in any weight is {difference:.1e}.")
    return difference <= TOLERANCE


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0])
    parser.add_argument(
        "--rounds",
        type=int,
        default=16,
        choices=range(1, 65),
        metavar="1..64",
        help=f"each run takes {STEPS_PER_ROUND} steps per round (default: %(default)s)",
    )
    rounds = parser.parse_args().rounds
    hvd.init()
    if hvd.size() == 1:
        sys.exit(f"The demo needs several ranks. Start it with: horarun -np 2 python {sys.argv[0]}")
    dist.init_process_group("gloo")
    torch.set_num_threads(1)
    torch.manual_seed(0)

    samples, alphabet_size = load_samples()
    batch_size = GLOBAL_BATCH // hvd.size() * hvd.size()  # DDP needs parts of equal size.
    test_samples = samples[-2048:]
    runs = make_runs(DataLoader(samples[:-2048], batch_size), alphabet_size)
    if hvd.rank() == 0:
        count = sum(parameter.numel() for parameter in runs[0].model.parameters())
        print(f"Training {count:,} parameters on Python's manual, {batch_size} samples per step.")
    for index in range(1, rounds + 1):
        for run in runs:
            hvd.barrier()
            if hvd.rank() < run.ranks:
                run.train(STEPS_PER_ROUND)
        if hvd.rank() == 0 and index % 4 == 0:
            loss = compute_test_loss(runs[-1], test_samples)
            print(f"step {index * STEPS_PER_ROUND:3}: test loss {loss:.3f}", flush=True)
    dist.destroy_process_group()
    if hvd.rank() == 0 and not report(runs, test_samples):
        sys.exit(1)


if __name__ == "__main__":
    main()
