"""Compares the latency of a 4 B allreduce with an earlier version, and measures an idle rank.

    chrt -r 10 python -m benchmarks.goals.overhead /path/to/old/bin/python

The real-time priority keeps other programs from disturbing the ranks. The time of a call varies
between processes, so each row is the median over several pairs of jobs.
"""

from __future__ import annotations

import argparse
import os
from collections import defaultdict
from statistics import median

from benchmarks.cluster.ranks import Ranks
from benchmarks.goals import worker
from benchmarks.goals.collectives import dist_collective, hvd_collective
from benchmarks.goals.jobs import JobSpec
from benchmarks.goals.measure import Bench, Variant

MAX_SLOWDOWN = 1.05
MAX_IDLE_PERCENT = 0.1
CALLS = {
    "hvd.allreduce_": (hvd_collective, ("allreduce", 4)),
    "dist.all_reduce": (dist_collective, ("hora", "all_reduce", 4)),
}
TRANSPORTS = {"shared memory": (), "TCP": (("HORA_BACKEND", "flat-tcp"),)}


def bind_to_cores(ranks: Ranks) -> None:
    """Gives each rank a core. The kernel does not separate two real-time threads that spin."""
    cores = sorted(os.sched_getaffinity(0))
    for rank in range(len(ranks.connections)):
        ranks.call_on([rank], os.sched_setaffinity, 0, {cores[rank % len(cores)]})


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("python", help="an interpreter with the earlier version of hora")
    parser.add_argument("--jobs", type=int, default=3, help="pairs of jobs for each row")
    parser.add_argument("--seconds", type=float, default=1, help="time of a row in each pair")
    args = parser.parse_args()
    bench = Bench()
    for transport, variables in TRANSPORTS.items():
        jobs = {"new": JobSpec(variables), "old": JobSpec(variables, python=args.python)}
        samples = defaultdict(list)
        idle = []
        for _ in range(args.jobs):
            with bench.jobs:
                # Gloo's thread is not idle, so this precedes the use of torch.distributed.
                idle += bench.jobs.get(jobs["new"]).call(worker.idle_percent, 2 * args.seconds)
                for job in jobs.values():
                    for make_call, arguments in CALLS.values():  # creates the groups' threads
                        bench.jobs.get(job).call(worker.prepare, make_call, *arguments)
                    bind_to_cores(bench.jobs.get(job))
                for name, call in CALLS.items():
                    variants = [Variant(version, *call, job) for version, job in jobs.items()]
                    samples[name].append(bench.times(variants, args.seconds))
        for name, pairs in samples.items():
            times = {version: median(pair[version] for pair in pairs) for version in jobs}
            bench.record(transport, name, times)
            ratio = median(pair["new"] / pair["old"] for pair in pairs)
            bench.at_most(f"{transport}, {name}, new over old", ratio, MAX_SLOWDOWN)
        bench.at_most(f"{transport}, idle rank", max(idle), MAX_IDLE_PERCENT, "% of a core")


if __name__ == "__main__":
    main()
