"""The goals for what ``data_parallel`` costs if all samples and all ranks are equal."""

from __future__ import annotations

import itertools
import statistics
import tempfile
from dataclasses import replace

from benchmarks.goals import loader_steps, loading_steps
from benchmarks.goals.balance_goals import ONE_HOST, download, start_variants
from benchmarks.goals.balance_models import ENCODER
from benchmarks.goals.jobs import KEEP_FREED_MEMORY, JobSpec, Link
from benchmarks.goals.loading_steps import Case
from benchmarks.goals.measure import Bench, Variant, goal
from benchmarks.goals.paired import Figures
from benchmarks.goals.results import (
    DDP_ON_GLOO,
    DIVIDED,
    PARALLEL,
    PARALLEL_DIVIDED,
    WRAPPED_LOADER,
)
from benchmarks.goals.scaling_goals import check_difference
from benchmarks.goals.step_cost_goals import LAYOUTS, record_estimates
from benchmarks.goals.step_timing import Schedule, time_steps

CLASS_COUNTS = (10, 1000)  # a rank's outputs then have 1.3 KB and 128 KB
MAX_ADDED_S = {"one host": 0.5e-3, "two hosts": 0.8e-3}
MAX_CHECK_PERCENT = 1
LOADING_CASES = {
    case.name: case
    for case in (Case(224, 16, turns=12), Case(64, 32, turns=20), Case(0, 32, turns=12))
}
LOADING_PAIRS = list(
    itertools.product((DIVIDED, PARALLEL, PARALLEL_DIVIDED), (DDP_ON_GLOO, WRAPPED_LOADER))
)


@goal("T17", LAYOUTS)
def time_added_by_whole_batch_loss(bench: Bench) -> None:
    """Time that data_parallel, gather or mean adds to a step, on one host and with 10 Gbit/s."""
    for layout, classes in itertools.product(filter(bench.selects, LAYOUTS), CLASS_COUNTS):
        job = JobSpec(KEEP_FREED_MEMORY, Link(mbit=10_000) if LAYOUTS[layout] > 1 else None)
        # An optimizer that has had batches of wrap_loader adds an allreduce to each divided call.
        jobs = dict.fromkeys((DIVIDED, loader_steps.WHOLE_BATCHES), replace(job, label=DIVIDED))
        variants = [
            Variant(call, loader_steps.step_with, (call, classes), jobs.get(call, job))
            for call in loader_steps.CALLS
        ]
        times = bench.times(variants, seconds=5, pairs=list(loader_steps.BASELINES.items()))
        case = f"{layout}, {classes:,} classes"
        bench.record("whole-batch-step", case, dict(times))
        if added := {x: each[loader_steps.BASELINES[x]] for x, each in times.differences.items()}:
            record_estimates(bench, "whole-batch-added", case, added, "s")
            if classes == min(CLASS_COUNTS):
                bench.at_most(f"added by {DIVIDED}", added[DIVIDED].mean, MAX_ADDED_S[layout], "s")


@goal("D7", LOADING_CASES)
def steps_that_load(bench: Bench) -> None:
    """Steps that decode JPEG files or tokenize texts, and the share of the call's checks."""
    names = (DDP_ON_GLOO, WRAPPED_LOADER, DIVIDED, PARALLEL, PARALLEL_DIVIDED)
    with start_variants(bench, ONE_HOST, names) as jobs, tempfile.TemporaryDirectory() as folder:
        loading_steps.write_images(folder)
        for row in filter(bench.selects, LOADING_CASES):
            case = LOADING_CASES[row]
            started = dict(jobs)
            if not case.pixels:
                download(ENCODER)
                del started[PARALLEL_DIVIDED]  # the texts need a collate_fn
            if bench.is_quick:
                case = replace(case, pixels=min(32, case.pixels), batch_size=4)
            for name, job in started.items():
                job.call(loading_steps.prepare, case, name, folder)
            times = time_steps(bench, started, Schedule(case.turns)).seconds
            seconds = Figures(times, LOADING_PAIRS)
            bench.record("loading", row, seconds)
            for name in (PARALLEL, PARALLEL_DIVIDED) if case.pixels else ():
                check_difference(bench, seconds, name, WRAPPED_LOADER)
            turns = len(times[DIVIDED])
            loading_s = {
                name: statistics.fmean(job.call(loading_steps.mean_loading_s, turns))
                for name, job in started.items()
            }
            bench.record("loading-time", row, loading_s)
            # The rank that finishes its part last does not wait for the other one.
            by_rank = started[DIVIDED].call(loading_steps.times_outside_model, turns)
            percent = 100 * statistics.fmean(map(min, *by_rank)) / seconds[DIVIDED]
            bench.record("call-share", row, {DIVIDED: percent}, "%")
            bench.at_most("division, checks and join", percent, MAX_CHECK_PERCENT, "%")
