"""Parameter server throughput with stragglers, by staleness bound.

    python benchmarks/algorithms/stragglers.py

Four ranks train with two parameter servers. Each step sleeps for 50 ms to simulate GPU compute.
Either 10% of all steps take five times as long, or every step of one rank takes four times as
long. Each row shows the total steps per second and the speedup over synchronous training.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import random
import subprocess
import sys
import time
from pathlib import Path

RANKS, SERVERS = 4, 2
STEP_S = 0.05
STALENESS = {"synchronous": 0, "staleness 3": 3, "asynchronous": math.inf}
SLOW = {"a tenth of the steps": (0.1, 5), "one rank": (0, 4)}


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--seconds", type=float, default=5, help="time per variant (%(default)s)")
    parser.add_argument("--output", type=Path, help="JSONL file to append to")
    parser.add_argument("--worker", action="store_true", help=argparse.SUPPRESS)
    return parser.parse_args()


def steps_per_second(staleness: float, probability: float, factor: float, seconds: float) -> float:
    """Trains for ``seconds`` and returns the step rate summed over all ranks."""
    import hora.torch as hvd
    import torch

    weight = torch.nn.Parameter(torch.zeros(10_000))
    sgd = torch.optim.SGD([weight], lr=0.01)
    algorithm = hvd.ParameterServer(staleness=staleness)
    optimizer = hvd.DistributedOptimizer(sgd, algorithm=algorithm)
    rng = random.Random(hvd.rank())
    weight.grad = torch.ones_like(weight)
    optimizer.step()  # connects
    hvd.barrier()
    end, steps = time.monotonic() + seconds, 0
    while time.monotonic() < end:
        is_late = rng.random() < probability if probability else hvd.rank() == 0
        time.sleep(STEP_S * (factor if is_late else 1))
        optimizer.step()
        steps += 1
    optimizer.flush()
    return hvd.allreduce(torch.tensor([steps]), op=hvd.Sum).item() / seconds


def run_worker(args: argparse.Namespace) -> None:
    import hora.torch as hvd

    hvd.init()
    for scenario, (probability, factor) in SLOW.items():
        for variant, staleness in STALENESS.items():
            rate = steps_per_second(staleness, probability, factor, args.seconds)
            if hvd.rank() == 0:
                print(
                    json.dumps({"slow": scenario, "way": variant, "steps_per_s": rate}), flush=True
                )
    hvd.shutdown()


def main() -> None:
    args = parse_arguments()
    if args.worker:
        run_worker(args)
        return
    launch = (sys.executable, "-m", "hora.launch", "-np", str(RANKS), "--servers", str(SERVERS))
    launch += ("--no-prefix", "--", sys.executable, __file__, "--worker")
    environment = os.environ | {"OMP_NUM_THREADS": "1"}
    result = subprocess.run(
        [*launch, "--seconds", str(args.seconds)],
        env=environment, stdout=subprocess.PIPE, text=True, check=True,
        timeout=120 + 2 * len(SLOW) * len(STALENESS) * args.seconds,
    )  # fmt: skip
    print(f"{'slow':<22}{'mode':<16}{'steps/s':>8}{'gain':>7}")
    sync_rate = 0.0
    for line in result.stdout.splitlines():
        row = json.loads(line)
        sync_rate = row["steps_per_s"] if row["way"] == "synchronous" else sync_rate
        gain = row["steps_per_s"] / sync_rate
        print(f"{row['slow']:<22}{row['way']:<16}{row['steps_per_s']:8.1f}{gain:6.2f}x")
        if args.output:
            with args.output.open("a") as file:
                print(json.dumps(row | {"gain": gain}), file=file)


if __name__ == "__main__":
    main()
