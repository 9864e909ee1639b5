"""Measures the epoch time with one slow rank, with equal batches and with balance=True.

    horarun -np 4 python benchmarks/training/unequal_ranks.py

Ranks sleep to simulate compute on their own device: 1 ms per sample, and 3 ms on rank 0.
"""

from __future__ import annotations

import time

import hora.torch as hvd
import torch

SAMPLES, BATCH, SECONDS_PER_SAMPLE, SLOWDOWN = 6400, 16, 0.001, 3


def run_epochs(balance: bool) -> list[tuple[float, int]]:
    """Trains three epochs and returns the seconds and this rank's sample count for each."""
    model = torch.nn.Linear(1, 1)
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.01))
    loader = hvd.DistributedDataLoader(torch.ones(SAMPLES, 1), BATCH, balance=balance)
    results = []
    for _ in range(3):
        hvd.barrier()
        begin, seen = time.perf_counter(), 0
        for batch in loader:
            optimizer.zero_grad()
            optimizer.set_weight(len(batch))
            time.sleep(len(batch) * SECONDS_PER_SAMPLE * (SLOWDOWN if hvd.rank() == 0 else 1))
            model(batch).mean().backward()
            optimizer.step()
            seen += len(batch)
        results.append((time.perf_counter() - begin, seen))
    return results


def main() -> None:
    hvd.init()
    for balance in (False, True):
        for epoch, (seconds, seen) in enumerate(run_epochs(balance)):
            shares = hvd.allgather_object(seen)
            hvd.print_rank0(f"balance={balance}, epoch {epoch}: {seconds:5.2f} s, samples {shares}")


if __name__ == "__main__":
    main()
