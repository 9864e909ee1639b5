"""Speedup from a second parameter server on slow links.

    python benchmarks/algorithms/server_links.py

Two ranks on one host train with servers on another host. Each server has its own link. A step
pushes all gradients and pulls all parameters, without any computation. Requires root.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

from two_hosts import Record, TwoHosts, parameter_servers, report, unavailable_reason

RANKS, SERVERS = 2, 2
TENSORS, ELEMENTS = 128, 16_384
TIMEOUT_S = 600


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--mbit", type=int, default=100, help="bandwidth per link (%(default)s)")
    parser.add_argument("--turns", type=int, default=7, help="timed steps (%(default)s)")
    parser.add_argument("--output", type=Path, help="JSONL file to append to")
    parser.add_argument("--worker", action="store_true", help=argparse.SUPPRESS)
    return parser.parse_args()


def step_seconds(servers: int, turns: int) -> float:
    """Returns the median step time, after one warm-up step."""
    import hora.torch as hvd
    import torch

    weights = [torch.nn.Parameter(torch.zeros(ELEMENTS)) for _ in range(TENSORS)]
    sgd = torch.optim.SGD(weights, lr=0.01)
    optimizer = hvd.DistributedOptimizer(sgd, algorithm=hvd.ParameterServer(servers))
    for weight in weights:
        weight.grad = torch.ones_like(weight)
    times = []
    for _ in range(turns + 1):
        hvd.barrier()
        start = time.perf_counter()
        optimizer.step()
        times.append(time.perf_counter() - start)
    return statistics.median(times[1:])


def run_worker(turns: int) -> None:
    import hora.torch as hvd

    hvd.init()
    times = {f"{servers}_servers_s": step_seconds(servers, turns) for servers in (1, SERVERS)}
    hvd.print_rank0(json.dumps(times))
    hvd.shutdown()


def measure(mbit: int, turns: int) -> Record:
    """Runs the servers and ranks and returns the step times."""
    with ExitStack() as stack:
        network = stack.enter_context(TwoHosts(interfaces=SERVERS))
        stack.enter_context(network.limited(mbit))
        endpoints = [(1, link) for link in range(SERVERS)]
        variables = stack.enter_context(parameter_servers(network, endpoints))
        launch = (sys.executable, "-m", "hora.launch", "-np", str(RANKS), "--no-prefix", "--")
        argv = (sys.executable, __file__, "--worker", "--turns", str(turns))
        environment = os.environ | variables | {"OMP_NUM_THREADS": "1"}
        result = subprocess.run(
            [*network.enter(0), *launch, *argv],
            env=environment, stdout=subprocess.PIPE, text=True, check=True, timeout=TIMEOUT_S,
        )  # fmt: skip
    return json.loads(result.stdout)


def main() -> None:
    args = parse_arguments()
    if args.worker:
        return run_worker(args.turns)
    if reason := unavailable_reason():
        raise SystemExit(f"cannot create network namespaces: {reason}")
    record = {"benchmark": "server links", "mbit": args.mbit} | measure(args.mbit, args.turns)
    report(record, args.output)
    return None


if __name__ == "__main__":
    main()
