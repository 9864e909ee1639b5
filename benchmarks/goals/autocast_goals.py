"""The goal for a model that really computes under bfloat16 autocast.

Without bfloat16 instructions, the computation is so slow that the link no longer matters. The goal
is therefore a suite of its own, whose figures may be from another machine than the others.
"""

from __future__ import annotations

import itertools
from pathlib import Path

from benchmarks.goals import models, scaling_steps
from benchmarks.goals.measure import Bench, goal
from benchmarks.goals.network_goals import Setup, emulated
from benchmarks.goals.packing_goals import run_step
from benchmarks.goals.paired import Figures
from benchmarks.goals.peers import UnavailableError
from benchmarks.goals.results import DDP_ON_GLOO, DIVIDED, GLOO_BF16, NO_COMMUNICATION
from benchmarks.goals.scaling_goals import check_difference
from benchmarks.goals.step_timing import Schedule, start_jobs, time_steps

# The rows of each rank. A weight that is a power of two would leave the gradients' low bytes zero.
AUTOCAST_PARTS = {"Equal parts": (12, 12), "Unequal parts": (12, 11)}


@goal("D8", AUTOCAST_PARTS)
def autocast_on_slow_link(bench: Bench) -> None:
    """A GPT that really computes under bfloat16 autocast, on two hosts with 1 Gbit/s."""
    if not bench.is_quick and "bf16" not in Path("/proc/cpuinfo").read_text():
        raise UnavailableError("the processor has no bfloat16 instructions")
    names = (NO_COMMUNICATION, DDP_ON_GLOO, GLOO_BF16, "hora", DIVIDED)
    workload = models.GPT if bench.is_quick else models.GPT_SGD
    with (
        emulated(bench, Setup(hosts=2, mbit=1000)) as network,
        start_jobs(bench, network, names, divides_cores=True, keeps_freed_memory=False) as started,
    ):
        for row in filter(bench.selects, AUTOCAST_PARTS):
            for job in started.values():
                job.call(scaling_steps.prepare_autocast, workload, AUTOCAST_PARTS[row])
            steps = time_steps(bench, started, Schedule(turns=6), run_step)
            seconds = Figures(steps.seconds, itertools.product([DIVIDED], names[1:-1]))
            megabytes = Figures(steps.megabytes, ())
            bench.record("autocast", row, seconds)
            bench.record("autocast-bytes", row, megabytes, "MB")
            check_difference(bench, seconds, DIVIDED, DDP_ON_GLOO, must_win=True)
            if DDP_ON_GLOO in seconds:
                share = megabytes[DIVIDED] / megabytes[DDP_ON_GLOO]
                bench.at_most("share of Gloo's bytes", share, 0.5)
            # Without overlap, the transfer would follow the whole backward pass.
            bench.at_most("time over wrap_optimizer's", seconds[DIVIDED] / seconds["hora"], 1.05)
