"""The goals for algorithms and codecs.

Most jobs have two hosts with two ranks each. Like Gloo, they do not encrypt tensors. The
measurements on the ranks are in ../algorithms/calls.py.
"""

from __future__ import annotations

import json
import math

from benchmarks.algorithms import calls
from benchmarks.goals.jobs import KEEP_FREED_MEMORY, JobSpec, Link, built_program, run_program
from benchmarks.goals.measure import Bench, Variant, goal
from benchmarks.goals.results import MIB

PLAINTEXT = (("HORA_DATA_PLANE", "auth"),)
STALENESS = {"synchronous": 0, "staleness 3": 3, "asynchronous": math.inf}


def two_hosts(mbit: int) -> JobSpec:
    variables = (*PLAINTEXT, *KEEP_FREED_MEMORY, ("HORA_BACKEND", "tcp"))
    return JobSpec(variables, Link(mbit=mbit), ranks=(2, 2))


@goal("A2")
def parameter_servers_with_stragglers(bench: Bench) -> None:
    """Parameter servers with stragglers, against synchronous training."""
    job = bench.jobs.get(JobSpec(ranks=(4,), servers=2))
    seconds = 0.5 if bench.is_quick else 5
    for case, slowdown, limits in (
        (
            "10% of all steps take 5 times as long",
            (0.1, 5),
            {"staleness 3": 1.3, "asynchronous": 1.5},
        ),
        ("Every step of one rank takes 4 times as long", (0, 4), {"asynchronous": 2.8}),
    ):
        rates = {
            name: sum(job.call(calls.straggler_steps, staleness, *slowdown, seconds)) / seconds
            for name, staleness in STALENESS.items()
        }
        bench.record("stragglers", case, rates, "steps/s")
        for name, limit in limits.items():
            bench.at_least(f"{name}, speedup", rates[name] / rates["synchronous"], limit)


@goal("B2")
def bytes_per_step(bench: Bench) -> None:
    """Bytes that a host sends in a training step, against DDP on Gloo."""
    job = bench.jobs.get(two_hosts(1000))
    sent = {name: job.call(calls.training_step_megabytes, name)[0] for name in calls.STEP_VARIANTS}
    bench.record("compression", "sent per host", sent, "MB")
    bench.at_least("traffic reduction", sent["DDP"] / sent["uncompressed"], 1.49)


def step_times(bench: Bench, mbit: int) -> dict[str, float]:
    """Records and returns the time of a training step with each codec."""
    variants = [Variant(x, calls.training_step, (x,), two_hosts(mbit)) for x in calls.STEP_VARIANTS]
    times = bench.times(variants, seconds=20)
    bench.record("compression", f"{mbit} Mbit/s", times)
    return times


@goal("S1")
def codec_steps_on_slow_link(bench: Bench) -> None:
    """Training step with each codec at 100 Mbit/s, against DDP on Gloo."""
    times = step_times(bench, 100)
    limits = {"uncompressed": 0.97, "Int8": 3.4, "Int4": 5.5, "TopK": 11, "PowerSGD": 12}
    for name, limit in limits.items():
        bench.at_least(f"{name}, speedup", times["DDP"] / times[name], limit)


@goal("S2")
def codecs_on_fast_link(bench: Bench) -> None:
    """Allreduce of 32 MiB and training step with codecs, at 1 Gbit/s."""
    job = two_hosts(1000)
    size = bench.size(32 * MIB)
    codecs = ("uncompressed", "Int8", "Int4")
    variants = [Variant(x, calls.compressed_allreduce, (x, size), job) for x in codecs]
    times = bench.times(variants, seconds=5)
    for name, limit in (("Int8", 2.8), ("Int4", 4)):
        bench.at_least(f"allreduce, {name}, speedup", times["uncompressed"] / times[name], limit)
    times = step_times(bench, 1000)
    for name, limit in (("DDP", 1.5), ("DDP fp16", 1)):
        bench.at_least(f"step, speedup of Int8 over {name}", times[name] / times["Int8"], limit)


@goal("S4")
def codec_throughput(bench: Bench) -> None:
    """Throughput of the codecs on one thread."""
    options = ["format=json", "repetitions=9", "enable_random_interleaving=true"]
    options += [f"min_time={0.001 if bench.is_quick else 0.1}"]
    program = built_program("release/benchmarks/codec_bench", "bench-algorithms")
    runs = json.loads(run_program(program, *(f"--benchmark_{x}" for x in options)))["benchmarks"]
    speeds = {run["name"]: run["bytes_per_second"] / 1e9 for run in runs}
    limits = {"Encoding/int8_with_feedback": 6, "DecodingAndAdding/int8": 20, "Encoding/topk": 5}
    for name, limit in limits.items():
        bench.at_least(name, speeds[f"{name}_median"], limit, "GB/s")
