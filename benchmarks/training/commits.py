"""What ``state.commit()`` after each step costs, as a share of the step.

    python benchmarks/training/commits.py -np 2

An elastic job trains 2.5 million parameters with Adam, so that its state has 30 MB. Every second
step is committed. What a commit costs is its own time, and what the step after it takes longer than
others; both are medians over rank 0's steps. With --directory, states are written to a disk, too.
"""

from __future__ import annotations

import argparse
import statistics
import sys
import time

import torch
from launching import start_workers


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("-np", "--num-proc", type=int, default=2, help="ranks (%(default)s)")
    parser.add_argument("--steps", type=int, default=100, help="(%(default)s)")
    parser.add_argument("--batch", type=int, default=384, help="sets a step's time (%(default)s)")
    parser.add_argument("--directory", help="also write every tenth commit there")
    parser.add_argument("--worker", action="store_true", help=argparse.SUPPRESS)
    return parser.parse_args()


def work(args: argparse.Namespace) -> None:
    """What every rank runs."""
    import hora.torch as hvd

    torch.manual_seed(0)
    wide = [layer for _ in range(10) for layer in (torch.nn.Linear(500, 500), torch.nn.ReLU())]
    model = torch.nn.Sequential(*wide)
    optimizer = hvd.DistributedOptimizer(
        torch.optim.Adam(model.parameters()), model.named_parameters()
    )
    state = hvd.elastic.TorchState(model, optimizer, step=0)
    if args.directory:
        state.keep_in(args.directory, every=10)
    inputs = torch.randn(args.batch, 500)
    commits: list[float] = []
    steps: dict[bool, list[float]] = {True: [], False: []}  # by whether a commit came before

    @hvd.elastic.run
    def train(state: hvd.elastic.TorchState) -> None:
        while state.step < args.steps:
            begin = time.perf_counter()
            optimizer.zero_grad()
            model(inputs).square().mean().backward()
            optimizer.step()
            end = time.perf_counter()
            steps[state.step % 2 == 1].append(end - begin)
            state.step += 1
            if state.step % 2:
                state.commit()
                commits.append(time.perf_counter() - end)

    train(state)
    if hvd.rank() == 0:
        commit = statistics.median(commits[1:])
        after, usual = (statistics.median(steps[committed][2:]) for committed in (True, False))
        print(f"step {usual * 1e3:.1f} ms, commit {commit * 1e3:.2f} ms ({commit / usual:.2%})")
        print(f"the step after a commit: {(after / usual - 1):+.2%}", flush=True)


def main() -> int:
    args = parse_arguments()
    if args.worker:
        work(args)
        return 0
    return start_workers(args.num_proc, "--min-np", str(args.num_proc))


if __name__ == "__main__":
    sys.exit(main())
