"""The goal for the staging of GPU tensors between hosts, which needs no GPU.

Two emulated hosts average the real gradients of GPT-2 with TLS. The copies take the time of a
processor core, whereas a GPU has copy engines.
"""

from __future__ import annotations

import statistics
import time
from contextlib import nullcontext

from benchmarks.cluster.network import Network
from benchmarks.cluster.ranks import JobError, Ranks, fork_ranks
from benchmarks.goals import jobs, peers, staging_steps
from benchmarks.goals.measure import Bench, goal
from benchmarks.goals.network_goals import Setup, emulated
from benchmarks.goals.recorded_gradients import AUTOCAST, FLOAT32
from benchmarks.goals.scaling_steps import Sample

TURNS = 7
LINKS = {"1 Gbit/s": 1000, "unlimited link": 0}  # in Mbit/s
MIN_LINK_SHARE = 0.9
MAX_SHARE_OF_BYTES = 0.41  # of DDP's, under autocast


def reduce_buckets(job: Ranks, uses_gloo: bool = False) -> list[Sample]:
    job.call(staging_steps.reset)
    return job.call(staging_steps.run_at, time.monotonic() + 0.02, uses_gloo)


def megabytes_of(samples: list[Sample]) -> float:
    return statistics.fmean(each.sent_bytes for each in samples) / 1e6


def seconds_of(samples: list[Sample]) -> float:
    return max(each.end for each in samples) - min(each.start for each in samples)


def measure_gradients(bench: Bench, network: Network, job: Ranks, kind: str) -> None:
    job.call(staging_steps.prepare, kind == AUTOCAST, bench.is_quick)
    megabytes = {"DDP": megabytes_of(reduce_buckets(job, uses_gloo=True))}
    expected = job.call(staging_steps.checksums)
    megabytes["hora"] = megabytes_of(reduce_buckets(job))
    bench.record("staged-bytes", kind, megabytes, "MB")
    if kind == AUTOCAST:
        share = megabytes["hora"] / megabytes["DDP"]
        bench.at_most("share of DDP's bytes", share, MAX_SHARE_OF_BYTES)
    for link, mbit in LINKS.items():
        with network.limited(mbit) if mbit else nullcontext():
            turns = [reduce_buckets(job) for _ in range(bench.turns or TURNS)]
        if job.call(staging_steps.checksums) != expected:
            raise JobError(f"{kind}, {link}: the results of staging and Gloo have different bits")
        seconds = statistics.median(map(seconds_of, turns))
        cpu_s = statistics.median(each.cpu_s for turn in turns for each in turn)
        gbit = statistics.median(8e-3 * megabytes_of(turn) / seconds_of(turn) for turn in turns)
        bench.record("staged-time", f"{kind}, {link}", {"elapsed": seconds, "CPU time": cpu_s})
        bench.record("staged-rate", f"{kind}, {link}", {"hora": gbit}, "Gbit/s")
        if mbit:
            bench.at_least(f"{kind}, share of the link", 1000 * gbit / mbit, MIN_LINK_SHARE)


@goal("T19", [AUTOCAST, FLOAT32])
def staged_gradients(bench: Bench) -> None:
    """Bytes, rate and CPU time of staging GPT-2's gradients, on a GPU runtime in host memory."""
    with emulated(bench, Setup(hosts=2)) as network:
        folder = peers.FOLDER / "host_memory_gpu"
        peers.compile_library("host_memory_gpu", folder / "hora_cuda.so")
        variables = jobs.QUIET | {"HORA_PLUGIN_DIRECTORY": str(folder), "HORA_REPLACE_GLOO": "0"}
        variables |= {"HORA_GPU_BACKEND": "staged", "HORA_DATA_PLANE": "tls"}
        with fork_ranks(network, [1, 1], variables, divides_cores=True, timeout_s=600) as job:
            job.call(staging_steps.init)
            for kind in filter(bench.selects, (AUTOCAST, FLOAT32)):
                measure_gradients(bench, network, job, kind)
