"""The measurements that the ranks make for goals/algorithm_goals.py.

Where a step sleeps, the sleep stands for computation on a GPU.
"""

from __future__ import annotations

import random
import statistics
import time
from itertools import pairwise
from typing import Any

import hora.torch as hvd
import torch
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.nn.parallel import DistributedDataParallel

from benchmarks.cluster.network import sent_bytes
from benchmarks.goals.process_groups import process_group
from benchmarks.goals.results import KIB, MIB
from benchmarks.goals.worker import Call

PARAMETERS = 2_100_000
STEP_S = 0.05
# The arguments of DistributedOptimizer for each variant of a step.
CODECS: dict[str, dict[str, Any]] = {
    "uncompressed": {"compression": hvd.Compression.none},
    "BF16": {"compression": hvd.BF16()},
    "Int8": {"compression": hvd.Int8()},
    "Int4": {"compression": hvd.Int4()},
    "OneBit": {"compression": hvd.OneBit()},
    "TopK": {"compression": hvd.TopK(share=0.01)},
    "auto": {"compression": "auto"},
    "PowerSGD": {"algorithm": hvd.PowerSGD(rank=2)},
}
STEP_VARIANTS = (*CODECS, "DDP", "DDP fp16")


def seconds_of(call: Call) -> float:
    start = time.perf_counter()
    call()
    return time.perf_counter() - start


def bytes_sent_by(call: Call, *interfaces: str) -> int:
    """Returns the bytes that this host sends on ``interfaces`` while all ranks make a call."""
    hvd.barrier()
    before = sent_bytes()
    hvd.barrier()  # no rank sends before all have read the counters
    call()
    hvd.barrier()
    return sum(sent_bytes()[name] - before[name] for name in interfaces)


def training_step(variant: str) -> Call:
    """Returns a step of an MLP with 2.1 million parameters. "DDP" variants run on Gloo."""
    sizes = [512, 1024, 1024, 512]
    inputs = torch.randn(32, 512)
    # With ReLU, the gradients of inactive units would be zeros, which the transport omits.
    model = nn.Sequential(*(nn.Sequential(nn.Linear(*pair), nn.Tanh()) for pair in pairwise(sizes)))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    if variant in CODECS:
        optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters(), **CODECS[variant])
    else:
        model = DistributedDataParallel(model, process_group=process_group("gloo"))
        if variant == "DDP fp16":
            model.register_comm_hook(None, fp16_compress_hook)

    def step() -> None:
        optimizer.zero_grad()
        model(inputs).square().mean().backward()
        optimizer.step()

    return step


def training_step_megabytes(variant: str) -> float:
    """Returns the megabytes that this host sends in a step, after a warmup."""
    step = training_step(variant)
    return statistics.median([bytes_sent_by(step, "eth0") for _ in range(6)][3:]) / 1e6


def compressed_allreduce(codec: str, nbytes: int) -> Call:
    values = torch.randn(nbytes // 4, generator=torch.Generator().manual_seed(1))
    return lambda: hvd.allreduce(values, name=codec, **CODECS[codec])


def optimizer_of(algorithm: Any, *sizes: int) -> torch.optim.Optimizer:
    """Returns an optimizer whose parameters have gradients, so that a step needs no model."""
    weights = [nn.Parameter(-torch.ones(size)) for size in sizes]  # steps lead away from zero
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(weights, lr=0.01), algorithm=algorithm)
    for weight in weights:
        weight.grad = torch.ones_like(weight)
    return optimizer


def straggler_steps(staleness: float, probability: float, factor: int, seconds: float) -> int:
    """Returns the steps that this rank completes in ``seconds`` with parameter servers.

    A step takes ``factor`` times as long with ``probability``; if that is 0, always on rank 0.
    """
    optimizer = optimizer_of(hvd.ParameterServer(staleness=staleness), 10_000)
    generator = random.Random(hvd.rank())
    optimizer.step()  # connects to the servers
    hvd.barrier()
    end = time.monotonic() + seconds
    steps = 0
    while time.monotonic() < end:
        is_slow = generator.random() < probability if probability else hvd.rank() == 0
        time.sleep(STEP_S * (factor if is_slow else 1))
        optimizer.step()
        steps += 1
    optimizer.flush()
    return steps


def server_step(servers: int, tensor_bytes: int) -> Call:
    """Returns a step that pushes 128 gradients to the servers and pulls the parameters."""
    return optimizer_of(hvd.ParameterServer(servers), *[tensor_bytes // 4] * 128).step


def local_sgd_wait(overlap: int, rounds: int) -> float:
    """Returns the seconds that a synchronization of LocalSGD adds to the steps."""
    every = 32
    optimizer = optimizer_of(hvd.LocalSGD(every, overlap=overlap), PARAMETERS)
    times = []
    for _ in range(every * rounds + overlap):
        time.sleep(STEP_S)
        times.append(seconds_of(optimizer.step))
    starts = times[every - 1 :: every]
    ends = times[every + overlap - 1 :: every]
    waits = starts + (ends if overlap else [])
    return (sum(waits) - len(waits) * statistics.median(times)) / rounds


def concurrent_allreduces(rounds: int) -> dict[str, float]:
    """Times a 64 MiB allreduce "alone", "both" with a 4 KiB allreduce, and that "small" one."""
    large = torch.ones(64 * MIB // 4)
    small = torch.ones(4 * KIB // 4)
    times: dict[str, list[float]] = {"alone": [], "both": [], "small": []}

    def both() -> None:
        handle = hvd.allreduce_async_(large, name="large")
        time.sleep(0.1)  # lets the large allreduce start
        times["small"].append(seconds_of(lambda: hvd.allreduce_(small, name="small")))
        hvd.synchronize(handle)

    for _ in range(1 + rounds):
        for name, call in (("alone", lambda: hvd.allreduce_(large, name="large")), ("both", both)):
            hvd.barrier()
            times[name].append(seconds_of(call))
    return {name: statistics.median(samples[1:]) for name, samples in times.items()}


def step_megabytes(is_gossip: bool) -> float:
    """Returns the megabytes that this host's ranks send in a step of gossip or allreduce."""
    optimizer = optimizer_of(hvd.Gossip("one-peer exp2") if is_gossip else None, PARAMETERS)
    return max([bytes_sent_by(optimizer.step, "eth0", "lo") for _ in range(6)][2:]) / 1e6


def gossip_step_seconds(pause_s: float) -> float:
    """Returns the time of a step in which each rank sends to the next, and the last one pauses."""
    optimizer = optimizer_of(hvd.Gossip("one-peer exp2"), PARAMETERS)
    for _ in range(4):  # completes two cycles of the topology
        optimizer.step()
    hvd.barrier()
    time.sleep(pause_s if hvd.rank() == hvd.size() - 1 else 0)
    return seconds_of(optimizer.step)
