"""The goals for one host.

The timed calls are in collectives.py and training_steps.py. A job has 2 ranks.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from dataclasses import replace

from benchmarks.goals import models, peers, training_steps, worker
from benchmarks.goals.collectives import (
    deepspeed_allreduce,
    dist_collective,
    hvd_collective,
    mpi_collective,
)
from benchmarks.goals.jobs import KEEP_FREED_MEMORY, JobSpec
from benchmarks.goals.measure import Bench, Variant, goal
from benchmarks.goals.results import (
    KIB,
    MIB,
    ONE_PROCESS,
    REFERENCE,
    TUNED_GLOO,
    TUNED_HOROVOD,
    format_size,
)
from benchmarks.goals.training_steps import BUCKET_VIEWS, ZERO, torch_step, wrapped_step

MAX_SLOWDOWN = 1.1
TRAINING = JobSpec(KEEP_FREED_MEMORY)
ALONE = replace(TRAINING, ranks=(1,))  # horarun gives a single rank a thread for each core
HOROVOD = JobSpec(is_horovod=True)
SHORT_CYCLE = replace(HOROVOD, variables=(("HOROVOD_CYCLE_TIME", "0.1"),))  # in milliseconds
# wrap_optimizer takes part in every backward pass of its process, and would slow other variants.
WRAPPED = replace(TRAINING, label="wrap_optimizer")
SHARDED = replace(TRAINING, label="ShardedUpdate")
# The wrapper, the workload and the seconds of each row. A single turn varies by about 5 %, so a row
# needs dozens of turns to resolve a limit.
TRAINING_STEPS = {
    f"{wrapper}, {workload.name}": (wrapper, workload, seconds)
    for wrapper, workload, seconds in (
        ("`wrap_optimizer`", models.DIGITS, 12),
        ("`DistributedOptimizer`", models.DIGITS, 12),
        ("DDP", models.DIGITS, 12),
        ("DDP", models.GPT, 30),
        ("`wrap_optimizer`", models.WIDE, 30),
        ("DDP", models.WIDE, 30),
        ("FSDP2", models.WIDE, 30),
    )
}
# The largest time of a step with ShardedUpdate, relative to that with AllReduce.
SHARDED_LIMITS = {
    models.WIDE_ADAMW: 0.78,
    models.WIDE_FUSED: 0.9,
    models.GPT_ADAMW: 1,
    models.GPT_CLIPPED: 1,
}


@goal("H1", [workload.name for workload in SHARDED_LIMITS])
def sharded_update_step_time(bench: Bench) -> None:
    """Training step with ShardedUpdate against AllReduce."""
    limits = [(x, limit) for x, limit in SHARDED_LIMITS.items() if bench.selects(x.name)]
    for workload, limit in limits[: 2 if bench.is_quick else None]:
        variants = [
            Variant("hora", wrapped_step, (workload, True), SHARDED),
            Variant("AllReduce", wrapped_step, (workload,), WRAPPED),
            Variant("no communication", training_steps.local_step, (workload,), TRAINING),
            Variant("Gloo", torch_step, (workload, "DDP", "gloo"), TRAINING),
            Variant(TUNED_GLOO, torch_step, (workload, ZERO, "gloo"), TRAINING),
            Variant(ONE_PROCESS, training_steps.one_process_step, (workload,), ALONE),
        ]
        times = bench.times(variants, seconds=20)
        bench.record("steps", f"`ShardedUpdate`, {workload.name}", times)
        bench.at_most(f"{workload.name}, time ratio", times["hora"] / times["AllReduce"], limit)


@goal("H3")
def small_call_latency(bench: Bench) -> None:
    """Small calls of torch.distributed against Gloo."""
    functions = ["all_reduce", "broadcast", "all_gather", "all_gather_single"]
    functions += ["reduce_scatter", "reduce_scatter_single"]
    cases = [(f"`{x}`, {format_size(size)}", x, size) for x in functions for size in (8, 8 * KIB)]
    for case, function, nbytes in [*cases, ("`barrier`", "barrier", 0)]:
        backends = {"hora": "hora", "Gloo": "gloo"}
        variants = [
            Variant(name, dist_collective, (backend, function, nbytes))
            for name, backend in backends.items()
        ]
        times = bench.times(variants, seconds=1.2)
        if nbytes < KIB and not function.endswith("_single"):
            bench.record("small-calls", case, times)
        bench.at_least(f"{case}, speedup", times["Gloo"] / times["hora"], 10)


@goal("H5")
def host_regressions(bench: Bench) -> None:
    """Collectives, an idle rank and generation against an earlier version of hora."""
    python = reference_python(bench)
    for measure in (idle_rank, one_host_collectives, generation):
        with bench.part():
            measure(bench, python)


def reference_python(bench: Bench) -> str:
    """Returns an interpreter with the earlier version of hora, or "" if there is none."""
    if REFERENCE in bench.omitted:
        return ""
    with bench.part():
        return bench.reference_python or peers.build_reference()
    return ""


def compare(
    bench: Bench,
    python: str,
    case: str,
    variants: Sequence[Variant],
    seconds: float,
    *,
    limit: float = MAX_SLOWDOWN,
) -> dict[str, float]:
    """Returns the times of the variants, and checks the first against itself under ``python``."""
    hora, *others = variants
    if python and others and hora.job.link is None:
        # Like the earlier version, hora gets processes without Gloo's threads and allocations.
        hora = replace(hora, job=replace(hora.job, python=sys.executable))
    earlier = replace(hora, name=REFERENCE, job=replace(hora.job, python=python))
    times = bench.times([hora, earlier, *others] if python else variants, seconds)
    if python:
        bench.at_most(f"{case}, new over old", times["hora"] / times[REFERENCE], limit)
    return times


def idle_rank(bench: Bench, python: str) -> None:
    def measure(job: JobSpec) -> float:
        return max(bench.jobs.get(job).call(worker.idle_percent, 0.1 if bench.is_quick else 3))

    used = measure(JobSpec())
    bench.record("idle", "CPU use of an idle rank", {"hora": used}, "% of a core")
    if python:
        resolution = 0.01  # one wakeup in the measured time
        limit = MAX_SLOWDOWN * measure(JobSpec(python=python)) + resolution
        bench.at_most("CPU use of an idle rank", used, limit, "% of a core")


def one_host_collectives(bench: Bench, python: str) -> None:
    mpi_jobs = []
    has_deepspeed = False
    has_horovod = False
    for name in peers.MPI:
        with bench.part():
            peers.mpiexec(name)
            mpi_jobs.append(JobSpec(mpi=name))
    with bench.part():
        has_deepspeed = bool(peers.build_deepspeed())
    with bench.part():
        has_horovod = bool(peers.install_horovod())
    for op, function in {
        "allreduce": "all_reduce",
        "allgather": "all_gather_single",
        "broadcast": "broadcast",
        "reducescatter": "reduce_scatter_single",
        "alltoall": "all_to_all_single",
    }.items():
        for nbytes in (4, 64 * KIB, MIB, 64 * MIB) if op == "allreduce" else (MIB, 64 * MIB):
            case = f"{op}, {format_size(nbytes)}"
            size = bench.size(nbytes)
            variants = [Variant("hora", hvd_collective, (op, size))]
            variants += [Variant("Gloo", dist_collective, ("gloo", function, size))]
            variants += [Variant("MPI", mpi_collective, (op, size), job) for job in mpi_jobs]
            if has_horovod:
                variants += [Variant("Horovod", hvd_collective, (op, size), HOROVOD)]
                variants += [Variant(TUNED_HOROVOD, hvd_collective, (op, size), SHORT_CYCLE)]
            if op == "allreduce" and has_deepspeed:
                variants += [Variant("DeepSpeed", deepspeed_allreduce, (size,))]
            seconds = 3 if nbytes <= MIB else 6
            reference = python if nbytes >= MIB else ""  # H3 is the only goal for small calls
            bench.record("one-host", case, compare(bench, reference, case, variants, seconds))


def training_step_times(bench: Bench, python: str, limit: float) -> None:
    for case in filter(bench.selects, TRAINING_STEPS):
        wrapper, workload, seconds = TRAINING_STEPS[case]
        if wrapper == "`wrap_optimizer`":
            hora = Variant("hora", wrapped_step, (workload,), WRAPPED)
        elif wrapper == "`DistributedOptimizer`":
            hora = Variant("hora", training_steps.distributed_optimizer_step, (workload,), TRAINING)
        else:
            hora = Variant("hora", torch_step, (workload, wrapper, "hora"), TRAINING)
        baseline = "FSDP2" if wrapper == "FSDP2" else "DDP"
        variants = [hora, Variant("Gloo", torch_step, (workload, baseline, "gloo"), TRAINING)]
        if baseline == "DDP":
            variants += [
                Variant(TUNED_GLOO, torch_step, (workload, BUCKET_VIEWS, "gloo"), TRAINING)
            ]
        variants += [Variant(ONE_PROCESS, training_steps.one_process_step, (workload,), ALONE)]
        times = compare(bench, python, case, variants, seconds, limit=limit)
        bench.record("steps", case, times)


def generation(bench: Bench, python: str) -> None:
    # Transformers shards a model over the default group, so each backend needs a job of its own.
    job = JobSpec(packages=("Transformers", "Accelerate"))
    case = "SmolLM2-135M-Instruct, one token"
    gloo_job = replace(job, variables=(("HORA_REPLACE_GLOO", "0"),))
    variants = [
        Variant("hora", training_steps.generation, ("hora",), job),
        Variant("Gloo", training_steps.generation, ("gloo",), gloo_job),
        Variant(ONE_PROCESS, training_steps.generation, ("",), replace(job, ranks=ALONE.ranks)),
    ]
    times = compare(bench, python, case, variants, seconds=20)
    tokens = training_steps.GENERATED_TOKENS
    bench.record("inference", case, {name: each / tokens for name, each in times.items()})
