"""The goals for training steps on GPUs, beside DDP on NCCL. The steps are in ../gpu/steps.py.

The hosts are emulated. With fewer GPUs than ranks, the ranks take turns on a GPU, and a waiting
kernel of NCCL delays the other ranks. NCCL's times are then fair only while it fills the link.
"""

from __future__ import annotations

import importlib.util
import itertools
import os
import statistics
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace

from benchmarks.cluster.network import Network
from benchmarks.cluster.ranks import Ranks, fork_ranks, preload
from benchmarks.goals.gpu_goals import require_gpu
from benchmarks.goals.jobs import QUIET, require_hosts
from benchmarks.goals.measure import Bench, goal
from benchmarks.goals.paired import MIN_TURNS, Figures
from benchmarks.goals.peers import UnavailableError
from benchmarks.goals.results import (
    DDP_ON_HORA,
    DDP_ON_NCCL,
    DIVIDED,
    LOSS_INSIDE,
    MASKED,
    NCCL_BF16,
    NO_COMMUNICATION,
    WRAPPED,
)
from benchmarks.gpu import steps
from benchmarks.gpu.workloads import RESNET, Workload

GPT2 = Workload("GPT-2", 8, 512)
LLAMA = Workload("Llama", 8, 512)
RESNET_50 = Workload(RESNET, 64, 224)
LINK_VARIANTS = (NO_COMMUNICATION, DDP_ON_NCCL, NCCL_BF16, WRAPPED, LOSS_INSIDE, DDP_ON_HORA)
HOST_VARIANTS = (NO_COMMUNICATION, DDP_ON_NCCL, WRAPPED, DIVIDED, LOSS_INSIDE, MASKED)
_MODULES = [f"transformers.models.{x}.modeling_{x}" for x in ("gpt2", "bert", "llama")]

Turns = dict[str, list[list[steps.Sample]]]  # by variant, turn and rank


@dataclass(frozen=True)
class Case:
    """A workload on hosts with one rank each."""

    workload: Workload
    mbit: int
    hosts: int = 2
    cores: int = 0  # of each rank; 0 divides all cores among the ranks
    speed: float = 0  # the target of wrap_optimizer against DDP, if there is one


# Consecutive cases share their job and their models as far as possible.
CASES = {
    "GPT-2, 2.5 Gbit/s": Case(GPT2, 2500, speed=2.4),
    "GPT-2, 10 Gbit/s": Case(GPT2, 10_000, speed=2.2),
    "GPT-2, 25 Gbit/s": Case(GPT2, 25_000),
    "GPT-2 in float32, 10 Gbit/s": Case(Workload("GPT-2", 2, 512, False), 10_000, speed=1.25),
    "BERT, 10 Gbit/s": Case(Workload("BERT", 32, 128), 10_000),
    "Llama, 10 Gbit/s": Case(LLAMA, 10_000),
    "Llama with LoRA, 10 Gbit/s": Case(replace(LLAMA, uses_lora=True), 10_000),
    "ResNet-50, 2.5 Gbit/s": Case(RESNET_50, 2500),
    "ResNet-50, 10 Gbit/s": Case(RESNET_50, 10_000),
    "ResNet-50 with synchronized `BatchNorm`, 10 Gbit/s": Case(
        replace(RESNET_50, synchronizes_batch_norm=True), 10_000
    ),
    "GPT-2, 10 Gbit/s, 2 cores per rank": Case(GPT2, 10_000, cores=2),
    "GPT-2, 4 hosts, 5 Gbit/s": Case(replace(GPT2, rows=4), 5000, hosts=4, speed=2.0),
}


def _sized(bench: Bench, workload: Workload) -> Workload:
    """Returns the workload of this run. Raises if it needs a package that is not installed."""
    if workload.needs_transformers and not importlib.util.find_spec("transformers"):
        raise UnavailableError(f"{workload.model} needs the package transformers")
    return replace(workload, rows=2, size=32) if bench.is_quick else workload


@contextmanager
def _started(
    network: Network, layout: Sequence[int], variables: dict[str, str], cores: int = 0
) -> Iterator[Ranks]:
    """Starts ranks, each of which has ``cores`` cores, or an equal share of all."""
    preload(*_MODULES)
    available = sorted(os.sched_getaffinity(0))
    os.sched_setaffinity(0, available[: cores * sum(layout) or None])
    try:
        with fork_ranks(network, layout, QUIET | variables, divides_cores=True) as ranks:
            os.sched_setaffinity(0, available)
            ranks.call(steps.start)
            yield ranks
    finally:
        os.sched_setaffinity(0, available)


def _take_turns(
    bench: Bench, ranks: Ranks, workload: Workload, variants: Sequence[str], count: int
) -> Turns:
    turns: Turns = {name: [] for name in variants}
    for turn in range(MIN_TURNS if bench.is_quick else bench.turns or count):
        for name in variants[:: -1 if turn % 2 else 1]:
            turns[name].append(ranks.call(steps.step, name, workload, 1 + turn))
    return turns


def _largest(turns: Turns, field: str) -> dict[str, list[float]]:
    """Returns the largest value of a field among the ranks, for each variant and turn."""
    return {
        name: [max(getattr(sample, field) for sample in turn) for turn in own]
        for name, own in turns.items()
    }


def _record_link(bench: Bench, name: str, turns: Turns) -> None:
    case = CASES[name]
    pairs = itertools.product((WRAPPED, LOSS_INSIDE, DDP_ON_HORA), (DDP_ON_NCCL, NCCL_BF16))
    seconds = Figures(_largest(turns, "seconds"), pairs, statistics.median)
    sent = Figures(_largest(turns, "sent_bytes"), (), statistics.median)
    del sent[NO_COMMUNICATION]
    shares = {x: 100 * 8 * sent[x] / seconds[x] / (1e6 * case.mbit) for x in sent}
    bench.record("gpu-links", name, seconds)
    bench.record("gpu-links-bytes", name, {x: each / 1e6 for x, each in sent.items()}, "MB")
    bench.record("gpu-links-share", name, shares, "%")
    cpu_seconds = Figures(_largest(turns, "cpu_seconds"), (), statistics.median)
    bench.record("gpu-links-cpu", name, cpu_seconds)
    if case.speed:
        bench.at_least("speed against DDP", seconds[DDP_ON_NCCL] / seconds[WRAPPED], case.speed)


@goal("G6", CASES)
def steps_between_hosts(bench: Bench) -> None:
    """Training steps on GPUs between emulated hosts, against DDP on NCCL."""
    require_gpu(bench)
    require_hosts()
    variables = {"HORA_DATA_PLANE": "tls"}  # a virtual interface would keep NCCL
    names = filter(bench.selects, CASES)
    for (hosts, cores), on_job in itertools.groupby(
        names, lambda name: (CASES[name].hosts, CASES[name].cores)
    ):
        with (
            bench.part(),
            Network(hosts) as network,
            _started(network, [1] * hosts, variables, cores) as ranks,
        ):
            for original, on_models in itertools.groupby(on_job, lambda x: CASES[x].workload):
                with bench.part():
                    workload = _sized(bench, original)
                    ranks.call(steps.prepare, workload, LINK_VARIANTS)
                    for name in on_models:
                        with network.limited(CASES[name].mbit):
                            turns = _take_turns(bench, ranks, workload, LINK_VARIANTS, 5)
                        _record_link(bench, name, turns)


@goal("G7")
def host_time(bench: Bench) -> None:
    """The time that a step on two GPUs adds to the host's launches, against DDP on NCCL."""
    require_gpu(bench)
    require_hosts()
    workload = _sized(bench, Workload("narrow BERT", 4, 16))
    with Network(1) as network, _started(network, [2], {}) as ranks:
        ranks.call(steps.prepare, workload, HOST_VARIANTS)
        turns = _largest(_take_turns(bench, ranks, workload, HOST_VARIANTS, 40), "launch_seconds")
    alone = turns.pop(NO_COMMUNICATION)
    added = Figures(
        {name: [a - b for a, b in zip(own, alone, strict=True)] for name, own in turns.items()},
        itertools.product(HOST_VARIANTS[2:], [DDP_ON_NCCL]),
        statistics.median,
    )
    added[NO_COMMUNICATION] = statistics.median(alone)
    bench.record("gpu-host-time", workload.model, added)
    for name, limit in ((DIVIDED, 1), (LOSS_INSIDE, 1), (MASKED, 1.25)):
        bench.at_most(f"{name}, added time over DDP's", added[name] / added[DDP_ON_NCCL], limit)
