"""The goals for several hosts.

With a delay between the hosts, waiting dominates, so a time in round trips hardly depends on the
machine. In those measurements, hora runs with ``HORA_REPLACE_GLOO=1``.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace

from benchmarks.cluster.network import Network
from benchmarks.cluster.ranks import Ranks, fork_ranks
from benchmarks.goals import cluster_calls, peers
from benchmarks.goals.cluster_calls import ARRAY_CALLS, INIT, NEW_GROUP
from benchmarks.goals.collectives import dist_collective, hvd_collective, new_group_seconds
from benchmarks.goals.jobs import QUIET, JobSpec, Link, require_hosts
from benchmarks.goals.measure import Bench, Variant, goal
from benchmarks.goals.results import TRIPS, format_size

Layout = tuple[int, int]  # hosts, and ranks per host

ROUND_TRIP_S = 0.05
MAX_REPETITIONS = 5
REPLACE_GLOO = (("HORA_REPLACE_GLOO", "1"),)


@contextmanager
def cluster_job(bench: Bench, layout: Layout, delay_ms: float = 0) -> Iterator[Ranks]:
    """Yields ranks on which the backend "gloo" is hora."""
    require_hosts()
    hosts, ranks = (3, min(layout[1], 2)) if bench.is_quick else layout
    variables = QUIET | dict(REPLACE_GLOO)
    with (
        Network(hosts, delay_ms=delay_ms) as network,
        fork_ranks(network, [ranks] * hosts, variables) as job,
    ):
        yield job


def time_prepared(job: Ranks) -> float:
    start = time.monotonic() + 0.01 + 0.0005 * len(job.connections)
    starts, ends = zip(*job.call(cluster_calls.run_at, start), strict=True)
    return max(ends) - max(starts)


def time_call(job: Ranks, name: str, repetitions: int) -> float:
    """Returns the shortest time from the last rank's start to the last rank's end.

    The repetitions end early if the last two agree. The first one also checks the result.
    """
    job.call(cluster_calls.prepare, name)
    times: list[float] = []
    while len(times) < repetitions:
        times.append(time_prepared(job))
        if len(times) == 1:
            job.call(cluster_calls.check_result)
        elif max(times[-2:]) < 1.05 * min(times[-2:]):
            break
    return min(times)


def round_trips(bench: Bench, layout: Layout, names: Sequence[str]) -> dict[str, float]:
    """Returns the round trips of each call on hora."""
    round_trip_s = 0.004 if bench.is_quick else ROUND_TRIP_S
    trips = {}
    with cluster_job(bench, layout, delay_ms=1e3 * round_trip_s / 2) as job:
        for name in dict.fromkeys([INIT, *names]):
            repetitions = 1 if name == INIT or bench.is_quick else MAX_REPETITIONS
            trips[name] = time_call(job, name, repetitions) / round_trip_s
    return {name: trips[name] for name in names}


@goal("C2")
def collective_round_trips(bench: Bench) -> None:
    """Round trips of the smallest collectives."""
    calls = [*cluster_calls.SMALLEST_CALLS, *ARRAY_CALLS]
    for hosts, limit in ((16, 1.5), (64, 2.5)):
        with bench.part():
            trips = round_trips(bench, (hosts, 1), calls)
            for name in calls:
                extra = 2 if name in ARRAY_CALLS else 0
                bench.at_most(f"{hosts} hosts, {name}", trips[name], limit + extra, TRIPS)


@goal("C4")
def new_group_time(bench: Bench) -> None:
    """new_group on one host against Gloo."""
    jobs = {"hora": bench.jobs.get(JobSpec(variables=REPLACE_GLOO))}
    jobs["Gloo"] = bench.jobs.get(JobSpec())
    samples: dict[str, list[float]] = {name: [] for name in jobs}
    for _ in range(1 if bench.is_quick else 7):
        for name, job in jobs.items():
            samples[name].append(max(job.call(new_group_seconds, 4)))
    times = {name: statistics.median(each) for name, each in samples.items()}
    bench.record("small-calls", NEW_GROUP, times)
    bench.at_most("time over Gloo's", times["hora"] / times["Gloo"], 1)


@goal("C7")
def unused_group_cost(bench: Bench) -> None:
    """Cost of a group that is not used."""
    groups = 2 if bench.is_quick else 20
    with cluster_job(bench, (4, 1)) as job:
        for name in (INIT, NEW_GROUP, "`barrier`"):
            time_call(job, name, 1)
        before = job.call(cluster_calls.resources)
        job.call(cluster_calls.create_groups, groups)
        after = job.call(cluster_calls.resources)
    for key, limit in (("threads", 0), ("sockets", 0), ("KB", 100)):
        added = max(new[key] - old[key] for old, new in zip(before, after, strict=True))
        bench.at_most(f"{key} per group", added / groups, limit, "")


def compare_on_link(
    bench: Bench, label: str, nbytes: int, link: Link, *, has_tls: bool = False
) -> dict[str, float]:
    """Records an allreduce between two hosts, and returns the time of each library."""
    job = JobSpec(link=link)
    size = bench.size(nbytes)
    own_job = job if has_tls else replace(job, variables=REPLACE_GLOO)
    gloo_args = ("gloo", "all_reduce", size)
    variants = [
        Variant("hora", dist_collective, ("hora" if has_tls else "gloo", *gloo_args[1:]), own_job),
        Variant("Gloo", dist_collective, gloo_args, job),
    ]
    if link == Link():  # the threads of Gloo can be faster if they may use the other host's cores
        variants += [Variant("Gloo", dist_collective, gloo_args, replace(job, shares_cores=True))]
    if not bench.is_quick:
        with bench.part():
            peers.install_horovod()
            horovod_job = replace(job, is_horovod=True)
            variants += [Variant("Horovod", hvd_collective, ("allreduce", size), horovod_job)]
    times = bench.times(variants, seconds=4)
    bench.record("two-hosts", f"{format_size(nbytes)}, {label}", times)
    return times


def check_speedup(bench: Bench, label: str, times: dict[str, float], limit: float) -> None:
    bench.at_least(f"{label}, speedup", times["Gloo"] / times["hora"], limit)
