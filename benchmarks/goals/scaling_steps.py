"""The training steps that hora, Horovod and DDP run between hosts. The functions run on the ranks.

Horovod's ranks import this module with Python 3.9 and PyTorch 2.1, and without hora.
"""

from __future__ import annotations

import gc
import os
import resource
import time
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from operator import methodcaller
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from benchmarks.cluster.network import sent_bytes
from benchmarks.goals import collectives, models, worker
from benchmarks.goals.worker import Call

DDP_BUCKET_MB = 25  # PyTorch's default
BACKWARD_SHARE = 2 / 3  # of a step without communication
EMBEDDING_WIDTH = 768
USED_ROWS = 16  # a batch uses one in this many rows of an embedding
WRAPPED = "wrap_optimizer"
SYNCHRONIZED = "synchronize()"  # a DistributedOptimizer in a script that could clip its gradients

_steps: list[Call] = []  # runs a step, returns a checksum of its result, and may reset its input
_script = ""  # WRAPPED, SYNCHRONIZED, or "" for a plain script


@dataclass(frozen=True)
class Gradients:
    """The gradients of a model, scaled down so that a few cores can stand for many hosts."""

    name: str
    layers: Sequence[Sequence[int]]  # the real sizes of each layer's parameters, in forward order
    divisor: int  # of each size, and of DDP's buckets
    has_embedding: bool = False  # whether the first parameter is an embedding table


@dataclass(frozen=True)
class Sample:
    """What one step took on one rank."""

    start: float
    end: float
    cpu_s: float  # of all threads
    thread_cpu_s: float  # of the script's thread, which on GPUs would launch the kernels
    sent_bytes: int
    page_faults: int


class _SleepingLayer(torch.autograd.Function):
    """Takes ``seconds`` in the backward pass, and returns gradients whose values are rank + 1."""

    @staticmethod
    def forward(
        context: Any, x: torch.Tensor, seconds: float, is_embedding: bool, *parameters: torch.Tensor
    ) -> torch.Tensor:
        context.layer = seconds, is_embedding, [len(parameter) for parameter in parameters]
        return x + 1

    @staticmethod
    def backward(context: Any, gradient: torch.Tensor) -> tuple[torch.Tensor | None, ...]:
        seconds, is_embedding, sizes = context.layer
        end = time.monotonic() + seconds
        gradients = [torch.full((size,), worker.rank + 1.0) for size in sizes]
        if is_embedding:
            period = USED_ROWS * EMBEDDING_WIDTH
            gradients[0][: sizes[0] // period * period].reshape(-1, period)[:, EMBEDDING_WIDTH:] = 0
        time.sleep(max(0, end - time.monotonic()))
        return (gradient, None, None, *gradients)


class _SleepingModel(nn.Module):
    def __init__(self, gradients: Gradients, step_s: float) -> None:
        super().__init__()
        self.layers = nn.ModuleList(
            nn.ParameterList(torch.ones(max(1, size // gradients.divisor)) for size in sizes)
            for sizes in gradients.layers
        )
        self.has_embedding = gradients.has_embedding
        self.step_s = step_s

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        end = time.monotonic() + (1 - BACKWARD_SHARE) * self.step_s
        layer_s = BACKWARD_SHARE * self.step_s / len(self.layers)
        for index, layer in enumerate(self.layers):
            x = _SleepingLayer.apply(x, layer_s, self.has_embedding and index == 0, *layer)
        time.sleep(max(0, end - time.monotonic()))
        return x


class _NoUpdate(torch.optim.Optimizer):
    """An optimizer whose step takes no time. Horovod recreates it from its parameter groups."""

    def __init__(self, parameters: Any) -> None:
        super().__init__(parameters, {})

    def step(self, closure: Any = None) -> None:
        pass


def init(library: str, script: str = "") -> None:
    """Initializes "hora", "horovod", "DDP" on the backend "gloo", or for "" nothing."""
    global _script  # noqa: PLW0603
    _script = script
    torch.set_num_threads(1)
    gc.freeze()  # as in forked ranks, so that a collection takes no longer in Horovod's ranks
    if library == "DDP":
        dist.init_process_group("gloo")
        worker.rank = dist.get_rank()
        worker.size = dist.get_world_size()
        backend = dist.group.WORLD  # up to PyTorch 2.15, hora replaces the whole group
        if type(backend) is dist.ProcessGroup:
            backend = backend._get_backend(torch.device("cpu"))
        if type(backend).__module__.startswith("hora") != (os.environ["HORA_REPLACE_GLOO"] == "1"):
            raise AssertionError(f"the default group's backend is a {type(backend).__name__}")
    elif library:
        worker.init(library)


def _update(optimizer: Any) -> None:
    if _script == SYNCHRONIZED:
        optimizer.synchronize()
        with optimizer.skip_synchronize():
            optimizer.step()
    else:
        optimizer.step()


def _distribute(
    model: nn.Module, optimizer: torch.optim.Optimizer, **ddp_options: Any
) -> tuple[nn.Module, torch.optim.Optimizer]:
    if _script == WRAPPED:
        return model, worker.hvd.wrap_optimizer(optimizer, model)
    if worker.hvd:
        return model, worker.hvd.DistributedOptimizer(optimizer, model.named_parameters())
    if dist.is_initialized():
        return nn.parallel.DistributedDataParallel(model, **ddp_options), optimizer
    return model, optimizer


def prepare_emulated(gradients: Gradients, step_s: float, warmup_steps: int = 0) -> None:
    """Selects a step that sleeps for ``step_s`` instead of computing. A warmup does not sleep."""
    bucket_mb = DDP_BUCKET_MB / gradients.divisor
    module = _SleepingModel(gradients, step_s=0)
    model, optimizer = _distribute(module, _NoUpdate(module.parameters()), bucket_cap_mb=bucket_mb)

    def step() -> None:
        optimizer.zero_grad()
        model(torch.zeros(1, requires_grad=True)).sum().backward()
        _update(optimizer)

    def check() -> float:
        mean = torch.tensor((worker.size + 1) / 2)
        for index, parameter in enumerate(model.parameters()):
            values = parameter.grad
            if gradients.has_embedding and index == 0:
                values = values[:: USED_ROWS * EMBEDDING_WIDTH]
            if not torch.allclose(values, mean):
                raise AssertionError(f"the gradient of parameter {index} is not the average")
        return mean.item()

    for _ in range(warmup_steps):
        step()
    module.step_s = step_s
    _steps[:] = step, check


def prepare_real(workload: models.Workload, backend: str = "") -> None:
    """Selects a real step, on a batch that differs between the ranks. A backend compiles it."""
    torch.manual_seed(0)
    model = workload.make_model()
    model, optimizer = _distribute(model, workload.make_optimizer(model.parameters()))
    if backend:
        model = torch.compile(model, backend=backend)
    torch.manual_seed(1 + worker.rank)
    inputs, targets = workload.make_batch()

    def step() -> None:
        optimizer.zero_grad()
        workload.loss(model(inputs), targets).backward()
        _update(optimizer)

    _steps[:] = step, lambda: sum(x.detach().double().sum().item() for x in model.parameters())


def prepare_allreduce(nbytes: int) -> None:
    """Selects a step that consists of one blocking allreduce in place."""
    tensor, _ = collectives.buffers("allreduce", nbytes)
    if worker.hvd:
        call = collectives.hvd_call("allreduce", tensor)
    else:
        call = collectives.dist_call("all_reduce", tensor, tensor, dist.group.WORLD)
    _steps[:] = collectives.checked("allreduce", call, tensor, tensor), lambda: tensor.sum().item()


def prepare_sum(nbytes: int, background_tensors: int, poll_interval_s: float) -> None:
    """Selects a sum in place, whose result ``checksum`` checks if ``reset`` has preceded it.

    Args:
        nbytes: The size of the whole sum.
        background_tensors: The number of asynchronous allreduces, or 0 for one blocking call.
        poll_interval_s: How long the caller sleeps between polls. A caller that waited in the
            library could take part in the transfer, which a backward pass does not.
    """
    source = collectives.input_of(worker.rank, nbytes // 4)
    expected = collectives.expected_output("allreduce", len(source))
    tensor = source.clone()
    if hvd := worker.hvd:
        blocking = collectives.hvd_call("allreduce", tensor)
        start, poll, wait = partial(hvd.allreduce_async_, op=hvd.Sum), hvd.poll, hvd.synchronize
    else:
        blocking = partial(dist.all_reduce, tensor)
        start = partial(dist.all_reduce, async_op=True)
        poll, wait = methodcaller("is_completed"), methodcaller("wait")

    def in_background() -> None:
        for handle in [start(part) for part in tensor.chunk(background_tensors)]:
            while not poll(handle):
                time.sleep(poll_interval_s)
            wait(handle)

    def check() -> float:
        if not torch.equal(tensor, expected):
            raise AssertionError(f"allreduce of {nbytes} bytes returned a wrong result")
        return tensor[0].item()

    step = in_background if background_tensors else blocking
    _steps[:] = step, check, partial(tensor.copy_, source)


def reset() -> None:
    """Restores the input of a step that overwrites it."""
    for restore in _steps[2:]:
        restore()


def _page_faults() -> int:
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt


def run_at(start: float) -> Sample:
    """Runs a step at ``start`` on the shared clock."""
    sent = sent_bytes()["eth0"]
    faults = _page_faults()
    time.sleep(max(0, start - time.monotonic()))
    start = time.monotonic()
    cpu_s = time.process_time()
    thread_cpu_s = time.thread_time()
    _steps[0]()
    end = time.monotonic()
    thread_cpu_s = time.thread_time() - thread_cpu_s
    cpu_s = time.process_time() - cpu_s
    faults = _page_faults() - faults
    return Sample(start, end, cpu_s, thread_cpu_s, sent_bytes()["eth0"] - sent, faults)


def checksum() -> float:
    """Checks the last step where possible, and returns a value that all ranks must share."""
    return _steps[1]()


def release() -> None:
    """Frees the step, so that its optimizer does not affect the next row."""
    _steps.clear()
    gc.collect()
