"""The goals for the training step.

Every library has its default settings, so hora's optimizers encrypt and the others do not.
*Efficiency* is the time of a step without communication, divided by its time with communication.
"""

from __future__ import annotations

import sys
from contextlib import ExitStack
from dataclasses import replace

import torch

from benchmarks.cluster.ranks import Ranks
from benchmarks.goals import host_goals, jobs, models, scaling_steps
from benchmarks.goals.collectives import hvd_collective
from benchmarks.goals.measure import Bench, Variant, goal
from benchmarks.goals.network_goals import DISTANT, RACKS, SWITCH, Setup, emulated
from benchmarks.goals.paired import Figures, Samples
from benchmarks.goals.results import (
    ALLREDUCE_BYTES,
    DDP_ON_GLOO,
    DDP_ON_HORA,
    DIVIDED,
    EARLIER,
    GLOO_VIEWS,
    HORA_VARIANTS,
    HOROVOD_ADJUSTED,
    HOROVOD_ALONE,
    NO_COMMUNICATION,
    OPTIMIZER,
    WITHOUT_TLS,
    format_size,
)
from benchmarks.goals.scaling_steps import SYNCHRONIZED, Gradients
from benchmarks.goals.step_timing import PAIRS, Schedule, Steps, start_job, start_jobs, time_steps
from benchmarks.gpu.resnet import resnet50

BASELINES = (NO_COMMUNICATION, HOROVOD_ALONE)  # of a model that really computes
TWO_HOST_VARIANTS = (WITHOUT_TLS, DIVIDED, GLOO_VIEWS)  # beside those of every row
SLOW_LINK_SCHEDULE = Schedule(turns=8)
CPU_BOUND_SCHEDULE = Schedule(turns=25, warmup_steps=3)
# TCP's windows grow during the first steps, and shrink during the turns of the other libraries.
# Reopening them takes several round trips, which matters only between distant hosts.
DISTANT_SCHEDULE = Schedule(turns=8, warmup_steps=4, untimed_steps=1, pause_s=0.003)
QUICK_STEP_S = 0.05
MAX_SLOWDOWN = 1.03
# Emulated racks and distant hosts need more CPU time than two cores have. Their steps and their
# networks are therefore slower by this factor, for all libraries.
TIME_FACTOR = 3
# The backend of torch.compile for each way to run a model, or "" for none.
EAGER = "Eager"
COMPILED = "`torch.compile(model)`"
COMPILED_BY_HORA = '`torch.compile(model, backend="hora")`'
BACKENDS = {EAGER: "", COMPILED: "inductor", COMPILED_BY_HORA: "hora"}

RESNET = "Simulated ResNet-50"
BERT = "Simulated BERT"
# The model of each row, by the number of hosts.
SWITCH_ROWS = {n: {f"{model}, {n} hosts": model for model in (RESNET, BERT)} for n in (4, 6, 8)}
# The model, the network and the step time of each row.
DISTANT_ROWS = {
    f"{RESNET}, 4 distant hosts (24 ms)": (RESNET, replace(DISTANT, hosts=4, delay_ms=12), 0.6),
    f"{BERT}, 6 distant hosts (40 ms)": (BERT, replace(DISTANT, hosts=6, delay_ms=20), 0.9),
}
# The workload of each row, or None for the simulated step.
FAST_LINK_ROWS = {
    "ResNet-18, 10 Gbit/s": models.RESNET18,
    "Transformer, 10 Gbit/s": models.TRANSFORMER,
    f"{RESNET}, 10 Gbit/s": None,
}
DENSE_ROWS = {
    f"two hosts, {data_plane}, allreduce of {format_size(nbytes)}": (data_plane, nbytes)
    for data_plane in ("auth", "tls")
    for nbytes in (1_500_000, 25_000_000)
}


def emulated_gradients() -> list[Gradients]:
    """Returns about 26 MB of gradients each, in the proportions of ResNet-50 and BERT-base."""
    with torch.device("meta"):
        resnet = [[each.numel() for each in layer.parameters()] for layer in resnet50()]
    width = 768
    inner = 3072
    linear = [width * width, width]
    norm = [width, width]
    block = [*linear * 4, *norm, width * inner, inner, inner * width, width, *norm]
    embeddings = [30_522 * width, 512 * width, 2 * width, *norm]
    return [
        Gradients(RESNET, [sizes for sizes in resnet if sizes], 4),
        Gradients(BERT, [embeddings, *[block] * 12, linear], 16, has_embedding=True),
    ]


def efficiencies(seconds: dict[str, float]) -> dict[str, float]:
    """Returns the efficiency of each library in percent, relative to its own release of PyTorch."""
    local = seconds[NO_COMMUNICATION]
    return {
        name: 100 * (seconds.get(HOROVOD_ALONE, local) if name == "Horovod" else local) / each
        for name, each in seconds.items()
        if name not in (*BASELINES, HOROVOD_ADJUSTED)
    }


def compared(bench: Bench, *further: str) -> list[str]:
    """Returns the libraries of a row. All variants of hora take part against an earlier version."""
    variants = HORA_VARIANTS if bench.reference_python else ("hora",)
    return list(dict.fromkeys([*variants, *further, DDP_ON_HORA, DDP_ON_GLOO, "Horovod"]))


def record_steps(bench: Bench, case: str, steps: Steps, derived: Samples) -> Figures:
    """Records a row with the further times ``derived``, and returns its step times."""
    seconds = Figures(steps.seconds | derived, PAIRS)
    bench.record("step-time", case, seconds)
    bench.record("efficiency", case, efficiencies(seconds), "%")
    bench.record("step-cpu", case, Figures(steps.cpu_s, ()))
    bench.record("step-traffic", case, Figures(steps.megabytes, ()), "MB")
    for name, earlier in EARLIER.items():
        check_difference(bench, seconds, name, earlier)
    return seconds


def check_difference(
    bench: Bench, seconds: Figures, name: str, other: str, *, must_win: bool = False
) -> None:
    """Checks that ``name`` wins or ties against ``other``, if both were measured."""
    if difference := seconds.differences.get(name, {}).get(other):
        end, sign = ("upper", 1) if must_win else ("lower", -1)
        percent = 100 * (difference.mean + sign * difference.margin) / seconds[other]
        bench.at_most(f"{name} minus {other}, {end} end of the interval", percent, 0, "%")


def check_peers(bench: Bench, seconds: Figures, name: str, *, must_win: bool = False) -> None:
    for peer in (DDP_ON_GLOO, HOROVOD_ADJUSTED if HOROVOD_ADJUSTED in seconds else "Horovod"):
        check_difference(bench, seconds, name, peer, must_win=must_win)


def check_efficiency(bench: Bench, seconds: Figures, limit: float) -> None:
    bench.at_least("efficiency", efficiencies(seconds)["hora"], limit, "%")
    check_peers(bench, seconds, "hora")


def check_against_gloo(bench: Bench, seconds: Figures, name: str, limit: float) -> None:
    if {name, DDP_ON_GLOO} <= seconds.keys():
        bench.at_most(f"{name}, time over Gloo's", seconds[name] / seconds[DDP_ON_GLOO], limit)


def measure_emulated(
    bench: Bench,
    started: dict[str, Ranks],
    case: str,
    model: str,
    step_s: float,
    *,
    schedule: Schedule = SLOW_LINK_SCHEDULE,
) -> Figures:
    """Records and returns the step times of a model that sleeps instead of computing."""
    (gradients,) = (each for each in emulated_gradients() if each.name == model)
    if bench.is_quick:
        gradients = replace(gradients, divisor=128)
        step_s = QUICK_STEP_S
    started = {name: job for name, job in started.items() if name not in BASELINES}
    for job in started.values():
        job.call(scaling_steps.prepare_emulated, gradients, step_s)
    steps = time_steps(bench, started, schedule)
    return record_steps(bench, case, steps, {NO_COMMUNICATION: [step_s]})


def measure_real(
    bench: Bench, started: dict[str, Ranks], case: str, workload: models.Workload
) -> Figures:
    """Records and returns the step times of a model that really computes."""
    for job in started.values():
        job.call(scaling_steps.prepare_real, models.DIGITS if bench.is_quick else workload)
    steps = time_steps(bench, started, CPU_BOUND_SCHEDULE)
    derived = {}
    if {"Horovod", *BASELINES} <= steps.seconds.keys():
        turns = zip(*(steps.seconds[name] for name in ("Horovod", *BASELINES)), strict=True)
        derived[HOROVOD_ADJUSTED] = [step - older + newer for step, newer, older in turns]
    return record_steps(bench, case, steps, derived)


@goal("T1", [case for rows in SWITCH_ROWS.values() for case in rows])
def scaling_on_switch(bench: Bench) -> None:
    """Scaling efficiency on a switch, with emulated computation."""
    for hosts, rows in SWITCH_ROWS.items():
        if not (cases := list(filter(bench.selects, rows))):
            continue
        step_s = 4 / 3 * (hosts - 1) / hosts  # the backward pass is about as long as the transfer
        with (
            bench.part(),
            emulated(bench, replace(SWITCH, hosts=hosts)) as network,
            start_jobs(bench, network, compared(bench)) as started,
        ):
            for case in cases:
                seconds = measure_emulated(bench, started, case, rows[case], step_s)
                check_efficiency(bench, seconds, 95)
                if OPTIMIZER in (percent := efficiencies(seconds)):
                    gain = percent["hora"] - percent[OPTIMIZER]
                    bench.at_least(f"efficiency minus that of {OPTIMIZER}", gain, -2, "points")
        if bench.is_quick:  # its networks have at most 4 hosts
            break


@goal("T2")
def real_resnet_scaling(bench: Bench) -> None:
    """Scaling efficiency of a real ResNet-18 on two hosts with a link of 1 Gbit/s."""
    names = compared(bench, *TWO_HOST_VARIANTS, *BASELINES)
    with (
        emulated(bench, Setup(hosts=2, mbit=1000)) as network,
        start_jobs(bench, network, names, divides_cores=True) as started,
    ):
        seconds = measure_real(bench, started, "ResNet-18, 1 Gbit/s", models.RESNET18)
    check_peers(bench, seconds, "hora", must_win=True)
    check_against_gloo(bench, seconds, DDP_ON_HORA, 1 / 1.05)


@goal("T3")
def allreduce_cpu_time(bench: Bench) -> None:
    """CPU time of a large allreduce between two hosts, against Gloo."""
    names = ("hora", WITHOUT_TLS, DDP_ON_GLOO)
    with (
        emulated(bench, Setup(hosts=2)) as network,
        start_jobs(bench, network, names, divides_cores=True) as started,
    ):
        for job in started.values():
            job.call(scaling_steps.prepare_sum, bench.size(ALLREDUCE_BYTES))
        steps = time_steps(bench, started, replace(CPU_BOUND_SCHEDULE, untimed_steps=1))
    cpu_s = Figures(steps.cpu_s, PAIRS)
    case = format_size(ALLREDUCE_BYTES)
    bench.record("allreduce-cpu", case, cpu_s)
    bench.record("allreduce-time", case, Figures(steps.seconds, ()))
    check_against_gloo(bench, cpu_s, WITHOUT_TLS, 1.15)
    check_against_gloo(bench, cpu_s, "hora", 2.3)


@goal("T5", [*host_goals.TRAINING_STEPS, *DENSE_ROWS])
def training_regressions(bench: Bench) -> None:
    """Training steps on one host, and dense tensors between two, against an earlier version."""
    python = host_goals.reference_python(bench)
    with bench.part():
        host_goals.training_step_times(bench, python, MAX_SLOWDOWN)
    for case in filter(bench.selects, DENSE_ROWS if python else ()):
        data_plane, nbytes = DENSE_ROWS[case]
        # With an interpreter, horarun starts the ranks, as it does those of the earlier version.
        job = jobs.JobSpec((("HORA_DATA_PLANE", data_plane),), jobs.Link(), python=sys.executable)
        variant = Variant("hora", hvd_collective, ("allreduce", bench.size(nbytes)), job)
        with bench.part():
            times = host_goals.compare(bench, python, case, [variant], 12, limit=MAX_SLOWDOWN)
            bench.record("dense-tensors", case, times)


def slowed(bench: Bench, setup: Setup, step_s: float) -> tuple[Setup, float]:
    """Returns a network and a step time that are slower by ``TIME_FACTOR``."""
    factor = 1 if bench.is_quick else TIME_FACTOR
    uplink_mbit = setup.uplink_mbit // factor
    setup = replace(setup, delay_ms=factor * setup.delay_ms, uplink_mbit=uplink_mbit)
    return setup, factor * step_s


@goal("T7", DISTANT_ROWS)
def scaling_on_distant_hosts(bench: Bench) -> None:
    """Scaling efficiency on distant hosts, with emulated computation."""
    for case in filter(bench.selects, DISTANT_ROWS):
        model, real_setup, real_step_s = DISTANT_ROWS[case]
        setup, step_s = slowed(bench, real_setup, real_step_s)
        with (
            bench.part(),
            emulated(bench, setup) as network,
            start_jobs(bench, network, compared(bench, OPTIMIZER, SYNCHRONIZED)) as started,
        ):
            seconds = measure_emulated(
                bench, started, case, model, step_s, schedule=DISTANT_SCHEDULE
            )
            check_efficiency(bench, seconds, 90)
            for other in (DDP_ON_HORA, SYNCHRONIZED):
                check_difference(bench, seconds, "hora", other)


@goal("T8")
def scaling_with_several_ranks_per_host(bench: Bench) -> None:
    """Scaling efficiency with several ranks per host, with emulated computation."""
    with (
        emulated(bench, replace(SWITCH, hosts=2)) as network,
        start_jobs(bench, network, compared(bench), ranks_per_host=3) as started,
    ):
        # As in T1, the backward pass lasts about as long as the transfer.
        seconds = measure_emulated(bench, started, f"{RESNET}, 2 hosts of 3 ranks", RESNET, 2 / 3)
    check_efficiency(bench, seconds, 95)


@goal("T9")
def scaling_across_racks(bench: Bench) -> None:
    """Scaling efficiency across two racks, with emulated computation."""
    # The backward pass lasts about as long as the uplink needs to carry the gradients once.
    setup, step_s = slowed(bench, RACKS, 5 / 6)
    with emulated(bench, setup) as network, start_jobs(bench, network, compared(bench)) as started:
        seconds = measure_emulated(bench, started, f"{RESNET}, 2 racks of 4 hosts", RESNET, step_s)
    check_efficiency(bench, seconds, 95)


@goal("T10")
def compiled_model_scaling(bench: Bench) -> None:
    """Scaling efficiency of a real, compiled GPT on two hosts with a link of 1 Gbit/s."""
    workload = models.DIGITS if bench.is_quick else models.GPT_SGD
    libraries = ("hora", DDP_ON_GLOO, NO_COMMUNICATION)
    variants = [(case, library) for case in (EAGER, COMPILED) for library in libraries]
    variants += [(EAGER, DIVIDED), (EAGER, GLOO_VIEWS), (COMPILED_BY_HORA, "hora")]
    started = {}
    with emulated(bench, Setup(hosts=2, mbit=1000)) as network, ExitStack() as stack:
        for case, library in variants:
            job = stack.enter_context(start_job(bench, network, library, divides_cores=True))
            job.call(scaling_steps.prepare_real, workload, BACKENDS[case])
            started[f"{case}, {library}"] = job
        steps = time_steps(bench, started, Schedule(turns=11))
    samples: dict[str, Samples] = {case: {} for case in BACKENDS}
    for case, library in variants:
        samples[case][library] = steps.seconds[f"{case}, {library}"]
    samples[COMPILED_BY_HORA] = samples[COMPILED] | samples[COMPILED_BY_HORA]
    seconds = {case: Figures(each, PAIRS) for case, each in samples.items()}
    for case, row in seconds.items():
        bench.record("compiled", case, row)
    efficiency = {case: row[NO_COMMUNICATION] / row["hora"] for case, row in seconds.items()}
    ratio = efficiency[COMPILED_BY_HORA] / efficiency[EAGER]
    bench.at_least("efficiency over that of the eager model", ratio, 1)
    check_difference(bench, seconds[COMPILED_BY_HORA], "hora", DDP_ON_GLOO)


@goal("T11", FAST_LINK_ROWS)
def scaling_on_fast_link(bench: Bench) -> None:
    """Real and emulated steps on two hosts with a link of 10 Gbit/s."""
    rows = {x: FAST_LINK_ROWS[x] for x in filter(bench.selects, FAST_LINK_ROWS)}
    names = compared(bench, *TWO_HOST_VARIANTS, *(BASELINES if any(rows.values()) else ()))
    with (
        emulated(bench, Setup(hosts=2, mbit=10_000)) as network,
        start_jobs(bench, network, names, divides_cores=True) as started,
    ):
        for case, workload in rows.items():
            if workload:
                seconds = measure_real(bench, started, case, workload)
                check_peers(bench, seconds, WITHOUT_TLS, must_win=True)
                check_against_gloo(bench, seconds, "hora", 1.1)
            else:
                measure_emulated(bench, started, case, RESNET, 0.15, schedule=CPU_BOUND_SCHEDULE)
