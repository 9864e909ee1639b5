"""Rank 0 computes a saliency map after training, which sends copies that no rank waits for.

Usage: unawaited_copies_job.py STALL_ABORT_SECONDS NEW_FILE
"""

from __future__ import annotations

import sys
import time
from pathlib import Path

import hora.torch as hvd
import torch
from hora.diagnosis.collect import collect_reports
from hora.diagnosis.wait_graph import WaitGraph
from hora.errors import StallError
from support.jobs.waiting import wait_until


def trained_model(name: str, **options: object) -> tuple[torch.nn.Module, torch.optim.Optimizer]:
    model = torch.nn.Linear(8, 4)
    hvd.broadcast_parameters(model.state_dict(), root_rank=0)
    optimizer = hvd.DistributedOptimizer(
        torch.optim.SGD(model.parameters(), lr=0.1),
        model.named_parameters(prefix=name),
        overlap=True,
        **options,
    )
    for _ in range(3):
        optimizer.zero_grad()
        model(torch.randn(4, 8)).square().mean().backward()
        optimizer.step()
    optimizer.zero_grad()
    return model, optimizer


def main(abort_s: float, done: Path) -> None:
    hvd.init()
    # The engine's bindings send the copies of the first model, and Python those of the others.
    trained = [
        trained_model("plain"),
        trained_model("compressed", compression=hvd.Compression.fp16),
        trained_model("grouped", groups=1),
    ]
    if hvd.rank() == 0:
        print("trained", flush=True)
        for model, _ in trained:
            model(torch.randn(1, 8, requires_grad=True)).max().backward()
        assert len(hvd.debug_state()["pending"]) >= len(trained)
    evaluated = time.monotonic() + abort_s + 1
    while hvd.allreduce(torch.tensor(float(time.monotonic() < evaluated)), name="accuracy"):
        time.sleep(0.1)
    if hvd.rank() == 0:
        assert not WaitGraph(collect_reports(30, stacks=False)).deadlock
        print("evaluated", flush=True)
    hvd.barrier()
    if hvd.rank() == 0:
        try:
            trained[0][1].step()
        except StallError as error:
            print(f"step() has stalled on rank {error.late_rank}")
        done.touch()
    wait_until(done.exists, "the stall of rank 0")


if __name__ == "__main__":
    main(float(sys.argv[1]), Path(sys.argv[2]))
