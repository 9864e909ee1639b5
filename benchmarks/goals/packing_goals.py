"""The goal for the lossless packing of gradients between hosts.

All libraries send the real gradients of recorded_gradients.py, repeated to 25 MB. The checks of the
bits and of the CPU time need an earlier version of hora that does not pack, such as 0.8.
glibc also keeps its default settings.
"""

from __future__ import annotations

import itertools
import sys
import tempfile
import time
from dataclasses import dataclass, replace

from benchmarks.cluster.network import sent_bytes
from benchmarks.cluster.ranks import JobError, Ranks
from benchmarks.goals import host_goals, paired, recorded_gradients, scaling_steps
from benchmarks.goals.collectives import hvd_collective
from benchmarks.goals.jobs import JobSpec, Link
from benchmarks.goals.measure import Bench, Variant, goal
from benchmarks.goals.network_goals import Setup, emulated
from benchmarks.goals.paired import Figures
from benchmarks.goals.recorded_gradients import AUTOCAST, BFLOAT16, EMBEDDING, FLOAT32
from benchmarks.goals.results import (
    DDP_ON_GLOO,
    DDP_ON_HORA,
    DIVIDED,
    EARLIER,
    EARLIER_DDP_ON_HORA,
    GLOO_BF16,
    REFERENCE,
    WITHOUT_TLS,
    format_size,
)
from benchmarks.goals.scaling_goals import MAX_SLOWDOWN, check_difference
from benchmarks.goals.scaling_steps import Gradients, Sample
from benchmarks.goals.step_cost_goals import record_estimates
from benchmarks.goals.step_timing import Schedule, Steps, start_jobs, time_steps

TENSOR_BYTES = 25_000_000
LAYERS = 25
STEP_S = 0.1  # without communication; about half the time of the transfer at 1 Gbit/s
DENSE_KINDS = (FLOAT32, AUTOCAST, BFLOAT16)
# The targets, with a value for each of DENSE_KINDS.
MAX_SHARES = {2: (0.89, 0.5, 0.78), 4: (0.89, 0.58, 0.78)}  # of Gloo's bytes, by hosts
MIN_SPEEDS = (1.12, 1.9, 1.25)  # against Gloo, on two hosts with 1 Gbit/s
MAX_CPU_TIMES = {"hora": (1.05, 0.85, 1.0), WITHOUT_TLS: (1.15, 1.05, 1.15)}  # over the earlier one
EARLIER_OF = EARLIER | {DDP_ON_HORA: EARLIER_DDP_ON_HORA}
PAIRS = [
    *itertools.product(("hora", WITHOUT_TLS, DDP_ON_HORA), (DDP_ON_GLOO, GLOO_BF16, "Horovod")),
    *EARLIER_OF.items(),
]


@dataclass(frozen=True)
class Case:
    """One row: an allreduce or a simulated step, on hosts with one rank each."""

    hosts: int
    gbit: int  # per second; 0 means unlimited
    kind: str
    turns: int
    is_step: bool = False
    has_unequal_parts: bool = False

    @property
    def name(self) -> str:
        parts = ["step" if self.is_step else "allreduce", f"{self.hosts} hosts"]
        parts += [f"{self.gbit} Gbit/s" if self.gbit else "unlimited link", self.kind]
        return ", ".join(parts + ["unequal parts"] * self.has_unequal_parts)

    @property
    def libraries(self) -> list[str]:
        names = ["hora", DDP_ON_GLOO]
        names += [WITHOUT_TLS] if self.gbit != 1 else []  # encryption does not limit 1 Gbit/s
        names += [DIVIDED, DDP_ON_HORA, GLOO_BF16] if self.is_step else []
        return names + (["Horovod"] if self.gbit and self.kind != BFLOAT16 else [])


# The cases of a network are adjacent, and share their jobs. Times that a link limits vary little.
CASES = [
    *(Case(2, 1, kind, turns=5) for kind in DENSE_KINDS),
    *(Case(2, 1, kind, turns=5, is_step=True) for kind in (FLOAT32, AUTOCAST)),
    Case(2, 1, AUTOCAST, turns=4, is_step=True, has_unequal_parts=True),
    *(Case(2, 10, kind, turns=30) for kind in DENSE_KINDS),
    *(Case(2, 10, kind, turns=30, is_step=True) for kind in (FLOAT32, AUTOCAST)),
    *(Case(2, 0, kind, turns=40) for kind in DENSE_KINDS),
    Case(2, 0, EMBEDDING, turns=3),
    *(Case(3, 1, kind, turns=3) for kind in (FLOAT32, AUTOCAST)),
    Case(3, 1, AUTOCAST, turns=4, is_step=True),
    *(Case(4, 1, kind, turns=3) for kind in DENSE_KINDS),
]
# The link and the size of each allreduce that packing must not slow down.
UNCHANGED_ROWS = {
    f"unchanged, {'2 hosts' if link else '1 host'}, {format_size(nbytes)}": (link, nbytes)
    for link, nbytes in ((Link(), 4), (Link(), 12_000), (None, 12_000), (None, TENSOR_BYTES))
}


def run_step(job: Ranks, pause_s: float) -> list[Sample]:
    """Runs a step. Its bytes include those that leave a rank's socket after its call has ended."""
    job.call(scaling_steps.reset)
    before = job.call(sent_bytes)
    samples = job.call(scaling_steps.run_at, time.monotonic() + pause_s)
    return [
        replace(sample, sent_bytes=new["eth0"] - old["eth0"])
        for sample, old, new in zip(samples, before, job.call(sent_bytes), strict=True)
    ]


def with_earlier_versions(bench: Bench, names: list[str]) -> list[str]:
    if not bench.reference_python or REFERENCE in bench.omitted:
        return names
    return names + [EARLIER_OF[x] for x in names if x in EARLIER_OF and x not in bench.omitted]


def measure_case(bench: Bench, started: dict[str, Ranks], case: Case, recording: str) -> Steps:
    """Lets the libraries of a case take turns."""
    names = with_earlier_versions(bench, case.libraries)
    jobs = {name: started[name] for name in names if name in started}
    nbytes = bench.size(TENSOR_BYTES)
    # The step has a quarter of a model of ResNet-50's size, and of DDP's buckets.
    gradients = Gradients(case.kind, [[nbytes // LAYERS]] * LAYERS, divisor=4, recording=recording)
    gradients = replace(gradients, has_unequal_parts=case.has_unequal_parts)
    for job in jobs.values():
        if case.is_step:
            job.call(scaling_steps.prepare_emulated, gradients, 0 if bench.is_quick else STEP_S)
        else:
            job.call(scaling_steps.prepare_average, recording, nbytes)
    schedule = Schedule(case.turns, warmup_steps=2 if case.is_step else 1, pause_s=0.005)
    return time_steps(bench, jobs, schedule, run_step)


def record_case(bench: Bench, case: Case, steps: Steps) -> None:
    """Records a row, and checks its targets against the other libraries."""
    seconds = Figures(steps.seconds, PAIRS)
    megabytes = Figures(steps.megabytes, ())
    if case.gbit:
        bench.record("packed-steps" if case.is_step else "packed-allreduce", case.name, seconds)
    bench.record("packed-bytes", case.name, megabytes, "MB")
    if case.is_step:
        for name, earlier in EARLIER_OF.items():
            check_difference(bench, seconds, name, earlier)
    elif case.gbit == 1 and case.hosts in MAX_SHARES and DDP_ON_GLOO in seconds:
        index = DENSE_KINDS.index(case.kind)
        share = megabytes["hora"] / megabytes[DDP_ON_GLOO]
        bench.at_most("share of Gloo's bytes", share, MAX_SHARES[case.hosts][index])
        if case.hosts == 2:
            speed = seconds[DDP_ON_GLOO] / seconds["hora"]
            bench.at_least("speed against Gloo", speed, MIN_SPEEDS[index])


def check_earlier_version(bench: Bench, case: Case, steps: Steps) -> None:
    """Checks the bits, and on the unlimited link the CPU time or an embedding's bytes."""
    pairs = {name: earlier for name, earlier in EARLIER_OF.items() if earlier in steps.seconds}
    for name, earlier in pairs.items():
        if steps.checksums[name] != steps.checksums[earlier]:
            raise JobError(f"{case.name}: the results of {name} and {earlier} have different bits")
    if not pairs:
        return
    print(f"{'':14}the earlier version gives the same bits: {', '.join(pairs)}", flush=True)
    if case.kind == EMBEDDING:
        growth = paired.ratio(steps.megabytes["hora"], steps.megabytes[REFERENCE]).mean
        bench.at_most("bytes, new over old", growth, MAX_SLOWDOWN)
    elif not case.gbit:
        bench.record("packed-cpu", case.name, Figures(steps.cpu_s, ()))
        ratios = {x: paired.ratio(steps.cpu_s[x], steps.cpu_s[old]) for x, old in pairs.items()}
        record_estimates(bench, "packed-cpu", f"{case.name}, new over old", ratios, "×")
        for name, ratio in ratios.items():
            limit = MAX_CPU_TIMES[name][DENSE_KINDS.index(case.kind)]
            bench.at_most(f"{name}, CPU time, new over old", ratio.mean, limit)


def measure_network(bench: Bench, cases: list[Case], folder: str) -> None:
    setup = Setup(cases[0].hosts, mbit=1000 * cases[0].gbit)
    names = with_earlier_versions(bench, [name for case in cases for name in case.libraries])
    with (
        emulated(bench, setup) as network,
        start_jobs(bench, network, names, divides_cores=True, keeps_freed_memory=False) as started,
    ):
        for case in cases:
            with bench.part():
                recording = recorded_gradients.record(case.kind, folder)
                steps = measure_case(bench, started, case, recording)
                record_case(bench, case, steps)
                check_earlier_version(bench, case, steps)


def check_unchanged_calls(bench: Bench) -> None:
    for row in filter(bench.selects, UNCHANGED_ROWS):
        link, nbytes = UNCHANGED_ROWS[row]
        # With an interpreter, horarun starts the ranks, as it does those of the earlier version.
        job = JobSpec(link=link, python=sys.executable)
        variants = [Variant("hora", hvd_collective, ("allreduce", bench.size(nbytes)), job)]
        python = bench.reference_python
        times = host_goals.compare(bench, python, row, variants, seconds=4, limit=MAX_SLOWDOWN)
        bench.record("unchanged-calls", row, times)


@goal("T16", [*(case.name for case in CASES), *UNCHANGED_ROWS])
def packed_gradients(bench: Bench) -> None:
    """Bytes, speed and CPU time with 25 MB of real gradients, which the transport packs."""
    selected = (case for case in CASES if bench.selects(case.name))
    with tempfile.TemporaryDirectory() as folder:
        for _, cases in itertools.groupby(selected, lambda case: (case.hosts, case.gbit)):
            with bench.part():
                measure_network(bench, list(cases), folder)
    if bench.reference_python and REFERENCE not in bench.omitted:
        check_unchanged_calls(bench)
