"""Test accuracy and bytes sent for each training algorithm and codec. Needs root.

    python -m benchmarks.algorithms.learning_curves

Two hosts with two ranks each train a network of 85,000 parameters on handwritten digits. The first
record holds the compute time of one step. Every other record holds the test accuracy and the bytes
sent per host after a number of steps. plot_learning_curves.py plots the records.
"""

from __future__ import annotations

import argparse
import json
import math
import timeit
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import hora.torch as hvd
import torch
from sklearn.datasets import load_digits
from torch import nn

from benchmarks.algorithms.calls import bytes_sent_by
from benchmarks.algorithms.plot_learning_curves import COMPUTE_ONLY, CURVES, Record
from benchmarks.cluster.ranks import JobError
from benchmarks.goals.algorithm_goals import two_hosts
from benchmarks.goals.jobs import JobPool
from benchmarks.goals.peers import UnavailableError

EVAL_STEPS = 16, 32, 64, 128  # LocalSGD synchronizes at each of these steps
BATCH = 32
TEST_SAMPLES = 450


def variants() -> dict[str, dict[str, Any]]:
    """Returns the ``DistributedOptimizer`` arguments of each variant."""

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


def variant_names() -> list[str]:
    """Runs on a rank, because only a rank can create the variants with parameter servers."""
    return list(variants())


class Training:
    """One training run on this rank; ``local`` disables communication."""

    def __init__(self, options: dict[str, Any], seed: int, local: bool = False) -> None:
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
        """Trains up to step ``until``."""
        for _ in range(until - self.steps):
            self.step()
        self.steps = until

    def step(self) -> None:
        indices = torch.randint(TEST_SAMPLES, len(self.labels), (BATCH,), generator=self.samples)
        self.optimizer.zero_grad()
        scores = self.model(self.pixels[indices])
        torch.nn.functional.cross_entropy(scores, self.labels[indices]).backward()
        self.optimizer.step()

    def test_accuracy(self) -> float:
        """Returns the test accuracy of the model averaged over all ranks."""
        means = {
            name: hvd.allreduce(parameter.detach(), name=name)
            for name, parameter in self.model.named_parameters()
        }
        logits = torch.func.functional_call(self.model, means, self.pixels[:TEST_SAMPLES])
        return float((logits.argmax(1) == self.labels[:TEST_SAMPLES]).float().mean())


def compute_seconds() -> float:
    """Returns the minimum step time, which is least affected by other load on the CPU."""
    training = Training({}, seed=0, local=True)
    return min(timeit.repeat(training.step, number=1, repeat=500))


def learning_curve(variant: str, seed: int) -> list[Record]:
    """Returns the test accuracy, and the mean of the hosts' bytes sent, at each of EVAL_STEPS."""
    training = Training(variants()[variant], seed)
    megabytes = 0.0
    records = []
    for steps in EVAL_STEPS:
        megabytes += hvd.metric_average(bytes_sent_by(partial(training.run, steps)) / 1e6)
        record = {"variant": variant, "steps": steps, "megabytes": megabytes}
        records.append(record | {"accuracy": training.test_accuracy()})
    return records


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--trainings", type=int, default=3, help="seeds per variant (%(default)s)")
    parser.add_argument("--output", type=Path, default=CURVES, help="JSONL (%(default)s)")
    args = parser.parse_args()
    with JobPool() as jobs:
        job = jobs.get(replace(two_hosts(1000), servers=2))
        records = [{"variant": COMPUTE_ONLY, "seconds": job.call(compute_seconds)[0]}]
        for variant in job.call(variant_names)[0]:
            for seed in range(args.trainings):
                records += job.call(learning_curve, variant, seed)[0]
    args.output.write_text("".join(json.dumps(record) + "\n" for record in records))


if __name__ == "__main__":
    try:
        main()
    except (JobError, UnavailableError) as error:
        raise SystemExit(f"learning_curves: {error}") from None
