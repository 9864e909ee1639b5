"""The goal that gives the other libraries their usual options for speed.

The other comparisons use default settings. This goal repeats a row for each option, and is a suite
of its own, so that it can be published without them.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from benchmarks.algorithms import calls
from benchmarks.goals import models
from benchmarks.goals.algorithm_goals import two_hosts
from benchmarks.goals.collectives import hvd_collective
from benchmarks.goals.host_goals import HOROVOD, SHARDED, TRAINING, WRAPPED
from benchmarks.goals.jobs import JobSpec, Link
from benchmarks.goals.measure import Bench, Variant, goal
from benchmarks.goals.results import BY_DEFAULT, MIB, WITH_OPTION, format_size
from benchmarks.goals.training_steps import BUCKET_VIEWS, ZERO, torch_step, wrapped_step


@dataclass(frozen=True)
class Comparison:
    """The variants of a row, and the seconds for which they take turns."""

    hora: Variant
    by_default: Variant
    with_option: Variant
    seconds: float


def _ddp(workload: models.Workload, option: str, link: Link | None = None) -> Comparison:
    own_job = replace(SHARDED if option == ZERO else WRAPPED, link=link)
    job = replace(TRAINING, link=link)
    return Comparison(
        Variant("hora", wrapped_step, (workload, option == ZERO), own_job),
        Variant(BY_DEFAULT, torch_step, (workload, "DDP", "gloo"), job),
        Variant(WITH_OPTION, torch_step, (workload, option, "gloo"), job),
        seconds=15 if link else 8,
    )


def _power_sgd() -> Comparison:
    variants = {"hora": "PowerSGD", BY_DEFAULT: "DDP", WITH_OPTION: "DDP PowerSGD"}
    job = two_hosts(100)
    return Comparison(*(Variant(x, calls.training_step, (y,), job) for x, y in variants.items()), 8)


def _horovod(nbytes: int) -> Comparison:
    short_cycle = replace(HOROVOD, variables=(("HOROVOD_CYCLE_TIME", "0.1"),))
    jobs = {"hora": JobSpec(), BY_DEFAULT: HOROVOD, WITH_OPTION: short_cycle}
    arguments = "allreduce", nbytes
    return Comparison(*(Variant(x, hvd_collective, arguments, y) for x, y in jobs.items()), 2)


_VIEWS = "DDP with `gradient_as_bucket_view=True`"
# A name has the case, a colon, and the other library with its option.
ROWS = {
    f"28 MB MLP, one host: {_VIEWS}": _ddp(models.WIDE, BUCKET_VIEWS),
    f"ResNet-18, 10 Gbit/s: {_VIEWS}": _ddp(models.RESNET18, BUCKET_VIEWS, Link(10_000)),
    f"ResNet-18, 1 Gbit/s: {_VIEWS}": _ddp(models.RESNET18, BUCKET_VIEWS, Link(1000)),
    "`ShardedUpdate`, 28 MB MLP, AdamW: DDP with those views and `ZeroRedundancyOptimizer`": _ddp(
        models.WIDE_ADAMW, ZERO
    ),
    "`PowerSGD(rank=2)`, 100 Mbit/s: DDP with `powerSGD_hook`": _power_sgd(),
    **{
        f"Allreduce of {format_size(x)}, one host: Horovod with a cycle of 0.1 ms": _horovod(x)
        for x in (4, MIB)
    },
}


@goal("T18", ROWS)
def peers_with_faster_options(bench: Bench) -> None:
    """Steps and calls against DDP and Horovod, without and with their usual options for speed."""
    pairs = [("hora", BY_DEFAULT), ("hora", WITH_OPTION), (WITH_OPTION, BY_DEFAULT)]
    for name in filter(bench.selects, ROWS):
        row = ROWS[name]
        with bench.part():
            times = bench.times([row.hora, row.by_default, row.with_option], row.seconds, pairs)
            bench.record("peer-options", name, times)
