"""Test accuracy and bytes sent for each training algorithm and codec.

    python benchmarks/algorithms/ways_to_train.py

Two hosts with two ranks each (see two_hosts.py; requires root) train a network of 85,000
parameters on handwritten digits. The first record holds the compute time of one step. Every other
record holds the test accuracy and the bytes sent per host after a number of steps.
pictures_of_ways.py plots the records.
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
MBIT = 1000  # Mbit/s; affects only the duration of the benchmark
EVAL_STEPS = 16, 32, 64, 128  # LocalSGD synchronizes at each of these steps
BATCH, TEST_SAMPLES = 32, 450
COMPUTE_ONLY = "a step of one rank"


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--trainings", type=int, default=3, help="seeds per variant (%(default)s)")
    parser.add_argument("--output", type=Path, default=RESULTS, help="JSONL (%(default)s)")
    parser.add_argument("--worker", action="store_true", help=argparse.SUPPRESS)
    return parser.parse_args()


def variants() -> dict[str, dict[str, Any]]:
    """Returns the ``DistributedOptimizer`` arguments of each variant."""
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
    """One training run on this rank; ``local`` disables communication."""

    def __init__(self, options: dict[str, Any], seed: int, local: bool = False) -> None:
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
        if not local:
            self.optimizer = hvd.DistributedOptimizer(
                self.optimizer, self.model.named_parameters(), **options
            )
        self.samples = torch.Generator().manual_seed(100 * seed + hvd.rank())
        self.steps = 0

    def run(self, until: int) -> None:
        """Trains up to step ``until`` and waits for all ranks."""
        import hora.torch as hvd

        for _ in range(until - self.steps):
            self.step()
        self.steps = until
        hvd.barrier()

    def step(self) -> None:
        import torch

        indices = torch.randint(TEST_SAMPLES, len(self.labels), (BATCH,), generator=self.samples)
        self.optimizer.zero_grad()
        scores = self.model(self.pixels[indices])
        torch.nn.functional.cross_entropy(scores, self.labels[indices]).backward()
        self.optimizer.step()

    def test_accuracy(self) -> float:
        """Returns the test accuracy of the model averaged over all ranks."""
        import hora.torch as hvd
        import torch

        means = {
            name: hvd.allreduce(parameter.detach(), name=name)
            for name, parameter in self.model.named_parameters()
        }
        logits = torch.func.functional_call(self.model, means, self.pixels[:TEST_SAMPLES])
        return float((logits.argmax(1) == self.labels[:TEST_SAMPLES]).float().mean())


def sent_megabytes() -> float:
    """Returns the megabytes sent since the hosts were created, averaged over the hosts."""
    import hora.torch as hvd

    counter = Path("/sys/class/net/eth0/statistics/tx_bytes")
    return float(hvd.metric_average(int(counter.read_text()) / 1e6))


def compute_seconds() -> float:
    """Returns the minimum step time, which is least affected by other load on the CPU."""
    training, times = Training({}, seed=0, local=True), []
    for _ in range(500):
        start = time.perf_counter()
        training.step()
        times.append(time.perf_counter() - start)
    return min(times)


def learning_curve(options: dict[str, Any], seed: int) -> Iterator[Record]:
    """Yields the cumulative bytes sent and the test accuracy at each of EVAL_STEPS."""
    training, megabytes = Training(options, seed), 0.0
    for steps in EVAL_STEPS:
        before = sent_megabytes()
        training.run(steps)
        megabytes += sent_megabytes() - before
        yield {"steps": steps, "megabytes": megabytes, "right": training.test_accuracy()}


def run_worker(trainings: int) -> None:
    import hora.torch as hvd
    import torch

    torch.set_num_threads(1)
    hvd.init()
    hvd.print_rank0(json.dumps({"way": COMPUTE_ONLY, "seconds": compute_seconds()}))
    for variant, options in variants().items():
        for seed in range(trainings):
            for row in learning_curve(options, seed):
                hvd.print_rank0(json.dumps({"way": variant} | row))
    hvd.shutdown()


def main() -> None:
    args = parse_arguments()
    if args.worker:
        return run_worker(args.trainings)
    if reason := two_hosts.unavailable_reason():
        raise SystemExit(f"cannot create network namespaces: {reason}")
    argv = ("--worker", "--trainings", str(args.trainings))
    rows = two_hosts.run(__file__, argv, MBIT, has_servers=True)
    lines = (json.dumps({"benchmark": "ways_to_train"} | row) + "\n" for row in rows)
    args.output.write_text("".join(lines))
    return None


if __name__ == "__main__":
    main()
