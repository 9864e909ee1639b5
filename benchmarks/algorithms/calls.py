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
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel

from benchmarks.cluster.network import sent_bytes
from benchmarks.goals.process_groups import process_group
from benchmarks.goals.worker import Call

STEP_S = 0.05
# The arguments of DistributedOptimizer for each variant of a step.
CODECS: dict[str, dict[str, Any]] = {
    "uncompressed": {"compression": hvd.Compression.none},
    "BF16": {"compression": hvd.BF16()},
    "Int8": {"compression": hvd.Int8()},
    "Int4": {"compression": hvd.Int4()},
    "OneBit": {"compression": hvd.OneBit()},
    "TopK": {"compression": hvd.TopK(share=0.01)},
    "PowerSGD": {"algorithm": hvd.PowerSGD(rank=2)},
}
STEP_VARIANTS = (*CODECS, "DDP", "DDP fp16", "DDP PowerSGD")


def bytes_sent_by(call: Call) -> int:
    """Returns the bytes that this host sends while all ranks make a call."""
    hvd.barrier()
    before = sent_bytes()
    hvd.barrier()  # no rank sends before all have read the counters
    call()
    hvd.barrier()
    return sent_bytes()["eth0"] - before["eth0"]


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
        # With several buckets, the callbacks of powerSGD_hook deadlock on Gloo. An explicit size
        # also applies to the first bucket.
        options = {"bucket_cap_mb": 25} if variant == "DDP PowerSGD" else {}
        model = DistributedDataParallel(model, process_group=process_group("gloo"), **options)
        if variant == "DDP fp16":
            model.register_comm_hook(None, fp16_compress_hook)
        elif variant == "DDP PowerSGD":
            state = PowerSGDState(model.process_group, 2, start_powerSGD_iter=2)
            model.register_comm_hook(state, powerSGD_hook)

    def step() -> None:
        optimizer.zero_grad()
        model(inputs).square().mean().backward()
        optimizer.step()

    return step


def training_step_megabytes(variant: str) -> float:
    """Returns the megabytes that this host sends in a step, after a warmup."""
    step = training_step(variant)
    return statistics.median([bytes_sent_by(step) for _ in range(6)][3:]) / 1e6


def compressed_allreduce(codec: str, nbytes: int) -> Call:
    values = torch.randn(nbytes // 4, generator=torch.Generator().manual_seed(1))
    return lambda: hvd.allreduce(values, name=codec, **CODECS[codec])


def straggler_steps(staleness: float, probability: float, factor: int, seconds: float) -> int:
    """Returns the steps that this rank completes in ``seconds`` with parameter servers.

    A step takes ``factor`` times as long with ``probability``; if that is 0, always on rank 0.
    """
    weight = nn.Parameter(torch.randn(10_000))
    algorithm = hvd.ParameterServer(staleness=staleness)
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD([weight], lr=0.01), algorithm=algorithm)
    weight.grad = torch.randn_like(weight)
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
