"""Measures the goodput of an elastic job whose ranks are killed one at a time.

    python benchmarks/training/goodput.py -np 4 --every 15

The job requires all ranks, so the survivors wait for a spare to replace the killed rank. A step
sleeps for 100 ms to simulate GPU compute, reduces 10 MB of gradients and commits 30 MB of state.
Goodput is the number of steps times the median step time, divided by the total time.
"""

from __future__ import annotations

import argparse
import os
import signal
import statistics
import sys
import time
from itertools import pairwise

from launching import start_workers


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("-np", "--num-proc", type=int, default=4, help="ranks (%(default)s)")
    parser.add_argument(
        "--every", type=float, default=15, help="seconds between kills (%(default)s)"
    )
    parser.add_argument("--kills", type=int, default=4, help="number of kills (%(default)s)")
    parser.add_argument("--worker", action="store_true", help=argparse.SUPPRESS)
    return parser.parse_args()


def run_worker(args: argparse.Namespace) -> None:
    """Runs the benchmark on one rank."""
    import hora.torch as hvd
    import torch

    model = torch.nn.Sequential(*(torch.nn.Linear(500, 500) for _ in range(10)))
    adam = torch.optim.Adam(model.parameters(), fused=True)
    optimizer = hvd.DistributedOptimizer(adam, model.named_parameters())
    state = hvd.elastic.TorchState(model, optimizer, ends=[], kills=0)

    @hvd.elastic.run
    def train(state: hvd.elastic.TorchState) -> None:
        periods = 0.0
        while periods < args.kills + 1:  # the first period is the warmup
            time.sleep(0.1)
            optimizer.zero_grad()
            model(torch.randn(4, 500)).square().mean().backward()
            optimizer.step()
            state.ends.append(hvd.broadcast_object(time.monotonic()))
            periods = (state.ends[-1] - state.ends[0]) / args.every
            is_due = state.kills < int(periods) <= args.kills
            state.kills += is_due
            state.commit()
            if is_due and hvd.rank() == state.kills % hvd.size():
                os.kill(os.getpid(), signal.SIGKILL)

    train(state)
    begin = state.ends[0] + args.every
    steps = [end - before for before, end in pairwise(state.ends) if end >= begin]
    median = statistics.median(steps)
    hvd.print_rank0(
        f"{state.kills} kills, {len(steps)} steps of {median:.3f} s, longest {max(steps):.2f} s:"
        f" goodput {len(steps) * median / sum(steps):.1%}"
    )


def main() -> int:
    args = parse_arguments()
    if args.worker:
        run_worker(args)
        return 0
    return start_workers(args.num_proc, "--min-np", str(args.num_proc))


if __name__ == "__main__":
    sys.exit(main())
