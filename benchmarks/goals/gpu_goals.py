"""The goals for one GPU.

The timed calls are in ../gpu/calls.py. `make bench-gpu` builds what they need.
"""

from __future__ import annotations

import json

import torch

from benchmarks.goals.jobs import JobSpec, built_program, run_program
from benchmarks.goals.measure import Bench, Variant, goal
from benchmarks.goals.peers import UnavailableError
from benchmarks.goals.results import MIB, format_size
from benchmarks.gpu import calls

# One rank skips packing and NCCL, unless HORA_NCCL_SINGLE_RANK is set.
WITHOUT_NCCL = JobSpec((("HORA_GPU_BACKEND", "nccl"),), ranks=(1,))
WITH_NCCL = JobSpec((*WITHOUT_NCCL.variables, ("HORA_NCCL_SINGLE_RANK", "1")), ranks=(1,))
STAGED = JobSpec((("HORA_GPU_BACKEND", "staged"),))


def require_gpu(bench: Bench) -> None:
    if not (bench.is_quick or torch.cuda.is_available()):
        raise UnavailableError("PyTorch found no usable GPU")


def pack_bench() -> dict[str, dict[str, float]]:
    """Returns the record of each method that tests/gpu/pack_bench.cc measures."""
    lines = run_program(built_program("gpu/tests/gpu/pack_bench", "build-gpu")).splitlines()
    if not lines:
        raise UnavailableError("pack_bench found no usable GPU")
    return {record["method"]: record for record in map(json.loads, lines) if "method" in record}


@goal("G1")
def packing_bandwidth(bench: Bench) -> None:
    """Packing and unpacking ResNet-50 against the copy bandwidth of the device."""
    speeds = {method: record["GB/s"] for method, record in pack_bench().items()}
    bench.record("packing", "bytes read and written", speeds, "GB/s")
    bench.at_least("bandwidth ratio", speeds["pack and unpack"] / speeds["one large copy"], 0.8)


@goal("G2")
def packing_against_copies(bench: Bench) -> None:
    """Packing and unpacking ResNet-50 against one copy_ per tensor."""
    require_gpu(bench)
    times = {"hora": pack_bench()["pack and unpack"]["us"] / 1e6}
    times |= bench.times([Variant("PyTorch", calls.copy_each_tensor, (), WITHOUT_NCCL)], seconds=2)
    bench.record("packing", "161 tensors", times)
    bench.at_least("speedup", times["PyTorch"] / times["hora"], 3)


@goal("G3")
def launch_latency(bench: Bench) -> None:
    """Time from the submission of an operation to its launch, on one rank that calls NCCL."""
    require_gpu(bench)
    job = bench.jobs.get(WITH_NCCL)
    samples = 10 if bench.is_quick else 1000
    for operation in calls.LAUNCHES:
        for nbytes in (4, MIB, 64 * MIB):
            (times,) = job.call(calls.launch_seconds, operation, bench.size(nbytes), samples)
            case = f"{operation}, {format_size(nbytes)}"
            bench.record("launch", case, times)
            if case == "scaled average in place, 4 B":  # launches the most work
                bench.at_most(case, times["launch"], 15e-6, "s")


@goal("G4")
def optimizer_overhead(bench: Bench) -> None:
    """Training step of ResNet-50 with DistributedOptimizer on one rank, against plain PyTorch."""
    require_gpu(bench)
    steps, batch, pixels = (1, 2, 32) if bench.is_quick else (10, 64, 224)
    for case, job in (("negotiation only", WITHOUT_NCCL), ("packing and NCCL", WITH_NCCL)):
        variants = [
            Variant(name, calls.resnet_steps, (name == "hora", steps, batch, pixels), job)
            for name in ("hora", "PyTorch")
        ]
        times = {name: each / steps for name, each in bench.times(variants, seconds=40).items()}
        bench.record("gpu-steps", case, times)
        bench.at_most(f"{case}, overhead", 100 * (times["hora"] / times["PyTorch"] - 1), 1, "%")


@goal("G5")
def allreduce_through_host_memory(bench: Bench) -> None:
    """Allreduce through host memory against Gloo, on two ranks that share a GPU."""
    require_gpu(bench)
    for nbytes in (MIB << power for power in range(7)):
        size = bench.size(nbytes)
        variants = [Variant(x, calls.staged_allreduce, (x, size), STAGED) for x in ("hora", "Gloo")]
        bench.record("staged", format_size(nbytes), bench.times(variants, seconds=2))
