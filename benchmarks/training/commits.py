"""Measures the cost of ``state.commit()`` as a fraction of the step time.

    python benchmarks/training/commits.py -np 2

An elastic job trains 2.5 million parameters with Adam (30 MB of state) and commits every second
step. The benchmark reports the commit time, its CPU time and the slowdown of the step after a
commit, all as medians on rank 0. With --directory, the state is also written to disk.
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
    parser.add_argument("--steps", type=int, default=100, help="training steps (%(default)s)")
    parser.add_argument("--batch", type=int, default=384, help="batch size (%(default)s)")
    parser.add_argument("--directory", help="also write every tenth commit to this directory")
    parser.add_argument("--zero-grad", action="store_true", help="clear gradients before a commit")
    parser.add_argument("--worker", action="store_true", help=argparse.SUPPRESS)
    return parser.parse_args()


def run_worker(args: argparse.Namespace) -> None:
    """Runs the benchmark on one rank."""
    import hora.torch as hvd

    torch.manual_seed(0)
    layers = [layer for _ in range(10) for layer in (torch.nn.Linear(500, 500), torch.nn.ReLU())]
    model = torch.nn.Sequential(*layers)
    optimizer = hvd.DistributedOptimizer(
        torch.optim.Adam(model.parameters()), model.named_parameters()
    )
    state = hvd.elastic.TorchState(model, optimizer, step=0)
    if args.directory:
        state.keep_in(args.directory, every=10)
    inputs = torch.randn(args.batch, 500)
    commits: list[float] = []
    cpu_times: list[float] = []
    steps: dict[bool, list[float]] = {True: [], False: []}  # key: the step follows a commit

    @hvd.elastic.run
    def train(state: hvd.elastic.TorchState) -> None:
        while state.step < args.steps:
            begin = time.perf_counter()
            optimizer.zero_grad()
            model(inputs).square().mean().backward()
            optimizer.step()
            if args.zero_grad:
                optimizer.zero_grad()
            end = time.perf_counter()
            steps[state.step % 2 == 1].append(end - begin)
            state.step += 1
            if state.step % 2:
                cpu_begin = time.thread_time()
                state.commit()
                cpu_times.append(time.thread_time() - cpu_begin)
                commits.append(time.perf_counter() - end)

    train(state)
    if hvd.rank() == 0:
        commit = statistics.median(commits[1:])
        after, baseline = (statistics.median(steps[committed][2:]) for committed in (True, False))
        print(
            f"step {baseline * 1e3:.1f} ms, commit {commit * 1e3:.2f} ms ({commit / baseline:.2%})"
        )
        print(f"CPU time of a commit: {statistics.median(cpu_times[1:]) * 1e3:.2f} ms")
        print(f"the step after a commit: {(after / baseline - 1):+.2%}", flush=True)


def main() -> int:
    args = parse_arguments()
    if args.worker:
        run_worker(args)
        return 0
    return start_workers(args.num_proc, "--min-np", str(args.num_proc))


if __name__ == "__main__":
    sys.exit(main())
