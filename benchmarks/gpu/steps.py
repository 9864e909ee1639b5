"""The training steps that the ranks time for goals/gpu_step_goals.py.

Without a GPU they use CPU tensors and Gloo, so that ``--quick`` can test them on any machine.
"""

from __future__ import annotations

import functools
import gc
import os
import time
from collections.abc import Callable
from typing import NamedTuple

import hora.torch as hvd
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from benchmarks.cluster.network import sent_bytes
from benchmarks.goals.process_groups import register_bf16_hook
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
from benchmarks.gpu.calls import synchronize
from benchmarks.gpu.workloads import Workload

Loss = Callable[[torch.Tensor, torch.Tensor], torch.Tensor]  # of the whole batch
# Autocast, the order of attention's sums and the hook's rounding explain a smaller difference.
GRADIENT_TOLERANCE = 0.05


class Sample(NamedTuple):
    """One step on one rank."""

    launch_seconds: float  # until the host has launched the step
    seconds: float  # until the GPU has finished it
    cpu_seconds: float  # of all threads
    sent_bytes: int  # by the rank's host


class Training(NamedTuple):
    """One variant on one rank."""

    model: nn.Module
    optimizer: torch.optim.Optimizer
    loss: Loss


_trainings: dict[str, Training] = {}


def _device() -> str:
    return "cuda" if torch.cuda.is_available() else "cpu"


def start() -> None:
    """Connects the ranks. If they outnumber the GPUs, NCCL takes each of them for a host."""
    rank, gpus = int(os.environ["RANK"]), torch.cuda.device_count()
    os.environ["NCCL_SOCKET_IFNAME"] = "eth0"
    if gpus < int(os.environ["WORLD_SIZE"]):
        os.environ["NCCL_HOSTID"] = f"rank-{rank}"
    if gpus:
        torch.cuda.set_device(rank % gpus)
    dist.init_process_group("nccl" if gpus else "gloo")
    hvd.init()


@functools.cache
def _hora_group() -> dist.ProcessGroup:
    return dist.new_group(backend="hora")


def _with_ddp(variant: str, workload: Workload, model: nn.Module) -> nn.Module:
    group = _hora_group() if variant == DDP_ON_HORA else None
    if workload.synchronizes_batch_norm:
        model = nn.SyncBatchNorm.convert_sync_batchnorm(model, group)
    ddp = DistributedDataParallel(model, process_group=group, gradient_as_bucket_view=True)
    if variant == NCCL_BF16:
        register_bf16_hook(ddp)
    return ddp


def _loss_of(variant: str, workload: Workload, model: nn.Module) -> Loss:
    def mean_loss(inputs: torch.Tensor, classes: torch.Tensor, mask: object = None) -> torch.Tensor:
        return hvd.batch_mean(workload.loss(model, inputs, classes), len(inputs))

    if variant == DIVIDED:
        return functools.partial(workload.loss, hvd.data_parallel(model))
    if variant == LOSS_INSIDE:
        return hvd.data_parallel(mean_loss)
    if variant == MASKED:
        masked = hvd.data_parallel(mean_loss, mask="mask", padded=["inputs"])
        return lambda inputs, classes: masked(inputs, classes, inputs != 0)
    own = slice(hvd.rank() * workload.rows, (hvd.rank() + 1) * workload.rows)
    return lambda inputs, classes: workload.loss(model, inputs[own], classes[own])


def _training(variant: str, workload: Workload) -> Training:
    model = workload.build(_device())
    is_wrapped = variant in (WRAPPED, DIVIDED, LOSS_INSIDE, MASKED)
    if is_wrapped and workload.synchronizes_batch_norm:
        model = hvd.convert_sync_batchnorm(model)
    elif not is_wrapped and variant != NO_COMMUNICATION:
        model = _with_ddp(variant, workload, model)
    trainable = [each for each in model.parameters() if each.requires_grad]
    optimizer = torch.optim.AdamW(trainable, 1e-5, fused=True)
    if is_wrapped:
        optimizer = hvd.wrap_optimizer(optimizer, model)
    return Training(model, optimizer, _loss_of(variant, workload, model))


def _first_gradient(training: Training, workload: Workload) -> torch.Tensor:
    """Runs a step without dropout, and returns its gradient."""
    training.model.eval()
    training.loss(*workload.batch(hvd.size(), 0, _device())).backward()
    parameters = [each for each in training.model.parameters() if each.requires_grad]
    gradient = torch.cat([each.grad.flatten() for each in parameters])
    training.optimizer.step()
    training.model.train()
    return gradient


def prepare(workload: Workload, variants: tuple[str, ...]) -> None:
    """Creates the variants' models, and raises unless each gets the gradient of DDP on NCCL."""
    _trainings.clear()
    gc.collect()
    _trainings.update({name: _training(name, workload) for name in variants})
    expected = _first_gradient(_trainings[DDP_ON_NCCL], workload)
    for name in (name for name in variants if name not in (DDP_ON_NCCL, NO_COMMUNICATION)):
        difference = (_first_gradient(_trainings[name], workload) - expected).norm()
        if not difference <= GRADIENT_TOLERANCE * expected.norm():
            share = float(difference / expected.norm())
            raise AssertionError(f"the gradient of {name} differs from DDP's by {share:.1%}")
    for name in variants:  # DDP rebuilds its buckets, and the first call of a kernel loads it
        step(name, workload, 0)


def step(variant: str, workload: Workload, seed: int) -> Sample:
    """Runs and times one step, which starts on an idle GPU and on all ranks at once."""
    training = _trainings[variant]
    batch = workload.batch(hvd.size(), seed, _device())
    synchronize()
    hvd.barrier()
    bytes_before, cpu_before = sent_bytes()["eth0"], time.process_time()
    start_s = time.perf_counter()
    training.optimizer.zero_grad()
    training.loss(*batch).backward()
    training.optimizer.step()
    launch_seconds = time.perf_counter() - start_s
    synchronize()
    seconds, cpu_seconds = time.perf_counter() - start_s, time.process_time() - cpu_before
    hvd.barrier()  # the peers have received what this rank has sent
    return Sample(launch_seconds, seconds, cpu_seconds, sent_bytes()["eth0"] - bytes_before)
