"""What a training sends and learns by each algorithm and codec.

    python benchmarks/algorithms/ways_to_train.py

Two hosts of two ranks each (see two_hosts.py, which needs root) train a network of 85 thousand
parameters on handwritten digits. A row says which share of new digits it recognises after so many
steps, and how much a host has sent by then; the first one, how long a rank computes for a step.
pictures_of_ways.py draws them.
"""

from __future__ import annotations

import argparse
import json
import math
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import two_hosts
from two_hosts import Record

RESULTS = Path(__file__).resolve().parents[1] / "results" / "ways_to_train.jsonl"
MBIT = 1000  # per second; changes nothing but how long it takes
LOOKS = 16, 32, 64, 128  # after so many steps; LocalSGD has just exchanged
BATCH, TESTED = 32, 450
COMPUTING = "a step of one rank"


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--trainings", type=int, default=3, help="of each way (%(default)s)")
    parser.add_argument("--output", type=Path, default=RESULTS, help="JSONL (%(default)s)")
    parser.add_argument("--worker", action="store_true", help=argparse.SUPPRESS)
    return parser.parse_args()


def ways() -> dict[str, dict[str, Any]]:
    """Arguments for ``DistributedOptimizer``, by what the pictures call them."""
    import hora.torch as hvd
    import torch

    def outer(parameters: Any) -> torch.optim.Optimizer:
        return torch.optim.SGD(parameters, lr=0.9, momentum=0.3, nesterov=True)

    return {
        "allreduce": {},
        "Int8": {"compression": hvd.Int8()},
        "Int4": {"compression": hvd.Int4()},
        "OneBit": {"compression": hvd.OneBit()},
        "TopK 1 %": {"compression": hvd.TopK(share=0.01)},
        "PowerSGD": {"algorithm": hvd.PowerSGD()},
        "every 4 steps": {"algorithm": hvd.LocalSGD(4)},
        "every 16 steps": {"algorithm": hvd.LocalSGD(16)},
        "every 16 steps, DiLoCo": {"algorithm": hvd.LocalSGD(16, outer=outer)},
        "every 16 steps, Int4": {"algorithm": hvd.LocalSGD(16), "compression": hvd.Int4()},
        "exp2": {"algorithm": hvd.Gossip("exp2")},
        "ring": {"algorithm": hvd.Gossip("ring")},
        "one-peer exp2": {"algorithm": hvd.Gossip("one-peer exp2")},
        "one-peer exp2, Int8": {
            "algorithm": hvd.Gossip("one-peer exp2"),
            "compression": hvd.Int8(),
        },
        "synchronous": {"algorithm": hvd.ParameterServer()},
        "staleness 3": {"algorithm": hvd.ParameterServer(staleness=3)},
        "asynchronous": {"algorithm": hvd.ParameterServer(staleness=math.inf)},
    }


class Training:
    """One of this rank; with the others unless it is to be ``alone``."""

    def __init__(self, options: dict[str, Any], seed: int, alone: bool = False) -> None:
        import hora.torch as hvd
        import torch
        from sklearn.datasets import load_digits
        from torch import nn

        digits = load_digits()
        self.pixels = torch.tensor(digits.data / 16).float()
        self.labels = torch.tensor(digits.target)
        torch.manual_seed(seed)
        self.model = nn.Sequential(
            *(nn.Linear(64, 256), nn.ReLU(), nn.Linear(256, 256), nn.ReLU(), nn.Linear(256, 10))
        )
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.05, momentum=0.9)
        if not alone:
            self.optimizer = hvd.DistributedOptimizer(
                self.optimizer, self.model.named_parameters(), **options
            )
        self.samples = torch.Generator().manual_seed(100 * seed + hvd.rank())
        self.steps = 0

    def run(self, until: int) -> None:
        """Trains to this step; returns when all ranks have."""
        import hora.torch as hvd

        for _ in range(until - self.steps):
            self.step()
        self.steps = until
        hvd.barrier()

    def step(self) -> None:
        import torch

        chosen = torch.randint(TESTED, len(self.labels), (BATCH,), generator=self.samples)
        self.optimizer.zero_grad()
        scores = self.model(self.pixels[chosen])
        torch.nn.functional.cross_entropy(scores, self.labels[chosen]).backward()
        self.optimizer.step()

    def share_right(self) -> float:
        """Of new digits, by the mean of the ranks' networks."""
        import hora.torch as hvd
        import torch

        means = {
            name: hvd.allreduce(parameter.detach(), name=name)
            for name, parameter in self.model.named_parameters()
        }
        found = torch.func.functional_call(self.model, means, self.pixels[:TESTED])
        return float((found.argmax(1) == self.labels[:TESTED]).float().mean())


def sent_megabytes() -> float:
    """By a host, on average, since it was there."""
    import hora.torch as hvd

    counter = Path("/sys/class/net/eth0/statistics/tx_bytes")
    return float(hvd.metric_average(int(counter.read_text()) / 1e6))


def computing_seconds() -> float:
    """Of the fastest step: in others, the processor may have had more to do."""
    training, times = Training({}, seed=0, alone=True), []
    for _ in range(500):
        began = time.perf_counter()
        training.step()
        times.append(time.perf_counter() - began)
    return min(times)


def learn(options: dict[str, Any], seed: int) -> Iterator[Record]:
    """After each number of steps in LOOKS: what was sent so far, and the share that is right."""
    training, megabytes = Training(options, seed), 0.0
    for steps in LOOKS:
        before = sent_megabytes()
        training.run(steps)
        megabytes += sent_megabytes() - before
        yield {"steps": steps, "megabytes": megabytes, "right": training.share_right()}


def work(trainings: int) -> None:
    """What every rank runs."""
    import hora.torch as hvd
    import torch

    torch.set_num_threads(1)
    hvd.init()
    hvd.print_rank0(json.dumps({"way": COMPUTING, "seconds": computing_seconds()}))
    for way, options in ways().items():
        for seed in range(trainings):
            for row in learn(options, seed):
                hvd.print_rank0(json.dumps({"way": way} | row))
    hvd.shutdown()


def main() -> None:
    args = parse_arguments()
    if args.worker:
        return work(args.trainings)
    if reason := two_hosts.why_impossible():
        raise SystemExit(f"no hosts can be made here: {reason}")
    words = ("--worker", "--trainings", str(args.trainings))
    rows = two_hosts.run(__file__, words, MBIT, has_servers=True)
    lines = (json.dumps({"benchmark": "ways_to_train"} | row) + "\n" for row in rows)
    args.output.write_text("".join(lines))
    return None


if __name__ == "__main__":
    main()
