"""The training steps that hora, Horovod and DDP run between hosts. The functions run on the ranks.

Horovod's ranks import this module with Python 3.9 and PyTorch 2.1, and without hora.
"""

from __future__ import annotations

import gc
import os
import resource
import time
import zlib
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from operator import methodcaller
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from benchmarks.cluster.network import sent_bytes
from benchmarks.goals import collectives, models, values, worker
from benchmarks.goals.process_groups import register_bf16_hook
from benchmarks.goals.worker import Call

DDP_BUCKET_MB = 25  # PyTorch's default
BACKWARD_SHARE = 2 / 3  # of a step without communication
EMBEDDING_WIDTH = 768
USED_ROWS = 16  # a batch uses one in this many rows of an embedding
WRAPPED = "wrap_optimizer"
DATA_PARALLEL = "data_parallel"  # with wrap_optimizer; the step passes the whole batch
SYNCHRONIZED = "synchronize()"  # a DistributedOptimizer in a script that could clip its gradients
BF16_HOOK = "bf16_compress_hook"  # DDP with that hook
BUCKET_VIEWS = "gradient_as_bucket_view"  # DDP with that option
# With unequal parts, the samples of rank 0; each further rank has one more. A weight that is a
# power of two would leave the low bytes of the gradients zero.
SMALLEST_PART = 21
# The largest relative error of a result, by the type in which the library adds.
TOLERANCES = {torch.float32: 1e-5, torch.bfloat16: 2e-2}

_steps: list[Call] = []  # runs a step, returns a checksum of its result, and may reset its input
_script = ""  # one of the constants from WRAPPED to BUCKET_VIEWS, or "" for a plain script


@dataclass(frozen=True)
class Gradients:
    """The gradients of a model, scaled down so that a few cores can stand for many hosts."""

    name: str
    layers: Sequence[Sequence[int]]  # the real sizes of each layer's parameters, in forward order
    divisor: int  # of each size, and of DDP's buckets
    has_embedding: bool = False  # whether the first parameter is an embedding table
    recording: str = ""  # a file of recorded_gradients.py, or "" for normal random values
    has_unequal_parts: bool = False  # whether hora's ranks have unequal numbers of samples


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
    """Takes ``seconds`` in the backward pass, and returns copies of the given gradients."""

    @staticmethod
    def forward(
        context: Any, x: torch.Tensor, seconds: float, gradients: list[torch.Tensor], *_: Any
    ) -> torch.Tensor:
        context.layer = seconds, gradients
        return x + 1

    @staticmethod
    def backward(context: Any, gradient: torch.Tensor) -> tuple[torch.Tensor | None, ...]:
        seconds, gradients = context.layer
        end = time.monotonic() + seconds
        copies = [each.clone() for each in gradients]
        time.sleep(max(0, end - time.monotonic()))
        return (gradient, None, None, *copies)


class _SleepingModel(nn.Module):
    def __init__(self, gradients: Gradients, step_s: float) -> None:
        super().__init__()
        self.layers = nn.ModuleList(
            nn.ParameterList(torch.ones(max(1, size // gradients.divisor)) for size in sizes)
            for sizes in gradients.layers
        )
        self.has_embedding = gradients.has_embedding
        self.step_s = step_s
        own = iter(self.gradients_from(_periods(gradients.recording)[worker.rank]))
        self.gradients = [[next(own) for _ in layer] for layer in self.layers]

    def gradients_from(self, period: torch.Tensor) -> Sequence[torch.Tensor]:
        """Returns a gradient for each parameter, which together repeat ``period``."""
        sizes = [len(parameter) for parameter in self.parameters()]
        gradients = _repeated(period, sum(sizes)).split(sizes)
        if self.has_embedding:
            stride = USED_ROWS * EMBEDDING_WIDTH
            gradients[0][: sizes[0] // stride * stride].view(-1, stride)[:, EMBEDDING_WIDTH:] = 0
        return gradients

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        end = time.monotonic() + (1 - BACKWARD_SHARE) * self.step_s
        layer_s = BACKWARD_SHARE * self.step_s / len(self.layers)
        for index, layer in enumerate(self.layers):
            x = _SleepingLayer.apply(x, layer_s, self.gradients[index], *layer)
        time.sleep(max(0, end - time.monotonic()))
        return x


class _NoUpdate(torch.optim.Optimizer):
    """An optimizer whose step takes no time. Horovod recreates it from its parameter groups."""

    def __init__(self, parameters: Any) -> None:
        super().__init__(parameters, {})

    def step(self, closure: Any = None) -> None:
        pass


def _periods(recording: str) -> torch.Tensor:
    """Returns a row for each rank, with the values that its gradients repeat."""
    if recording:
        return torch.load(recording, weights_only=True)[: worker.size]
    return torch.stack([collectives.input_of(rank, values.PERIOD) for rank in range(worker.size)])


def _repeated(period: torch.Tensor, count: int) -> torch.Tensor:
    return period.repeat(-(-count // len(period)))[:count]


def _checked_bits(name: str, results: list[torch.Tensor], expected: Sequence[torch.Tensor]) -> int:
    """Returns a checksum of the bits of ``results``, if they are close to ``expected``."""
    result, reference = torch.cat(results), torch.cat(expected)
    error = (result - reference).norm() / reference.norm()
    if not error <= TOLERANCES[torch.bfloat16 if _script == BF16_HOOK else result.dtype]:
        raise AssertionError(f"{name} has a relative error of {error:.2g}")
    return zlib.crc32(result.view(torch.uint8).numpy())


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


def distribute(
    model: nn.Module, optimizer: torch.optim.Optimizer, **ddp_options: Any
) -> tuple[nn.Module, torch.optim.Optimizer]:
    """Returns the model and the optimizer of the library that ``init`` has selected."""
    if _script in (WRAPPED, DATA_PARALLEL):
        optimizer = worker.hvd.wrap_optimizer(optimizer, model)
        return model if _script == WRAPPED else worker.hvd.data_parallel(model), optimizer
    if worker.hvd:
        return model, worker.hvd.DistributedOptimizer(optimizer, model.named_parameters())
    if dist.is_initialized():
        if _script == BUCKET_VIEWS:
            ddp_options["gradient_as_bucket_view"] = True
        model = nn.parallel.DistributedDataParallel(model, **ddp_options)
        if _script == BF16_HOOK:
            register_bf16_hook(model)
    return model, optimizer


def prepare_emulated(gradients: Gradients, step_s: float, warmup_steps: int = 0) -> None:
    """Selects a step that sleeps for ``step_s`` instead of computing. A warmup does not sleep."""
    bucket_mb = DDP_BUCKET_MB / gradients.divisor
    module = _SleepingModel(gradients, step_s=0)
    model, optimizer = distribute(module, _NoUpdate(module.parameters()), bucket_cap_mb=bucket_mb)
    weights = torch.ones(worker.size)
    if gradients.has_unequal_parts and _script == WRAPPED:
        weights = torch.arange(worker.size) + float(SMALLEST_PART)
        optimizer.set_weight(weights[worker.rank].item())
    mean = weights @ _periods(gradients.recording) / weights.sum()
    inputs = torch.zeros(1, requires_grad=True)
    if _script == DATA_PARALLEL:  # it weights the ranks through their rows, and not their gradients
        inputs = torch.zeros(worker.size * SMALLEST_PART + gradients.has_unequal_parts)

    def step() -> None:
        optimizer.zero_grad()
        model(inputs).sum().backward()
        _update(optimizer)

    def check() -> int:
        results = [parameter.grad for parameter in module.parameters()]
        return _checked_bits("the average of the gradients", results, module.gradients_from(mean))

    for _ in range(warmup_steps):
        step()
    module.step_s = step_s
    _steps[:] = step, check


def prepare_real(workload: models.Workload, backend: str = "") -> None:
    """Selects a real step, in which each rank computes other rows. A backend compiles it."""
    torch.manual_seed(0)
    model = workload.make_model()
    model, optimizer = distribute(model, workload.make_optimizer(model.parameters()))
    if backend:
        model = torch.compile(model, backend=backend)
    ranks = range(worker.size) if _script == DATA_PARALLEL else [worker.rank]
    inputs, targets = workload.batch_of(ranks)

    def step() -> None:
        optimizer.zero_grad()
        workload.loss(model(inputs), targets).backward()
        _update(optimizer)

    select_training(step, model)


def prepare_autocast(workload: models.Workload, parts: Sequence[int]) -> None:
    """Selects a real step of a GPT under bfloat16 autocast. ``parts`` has each rank's rows."""
    torch.manual_seed(0)
    model = workload.make_model()
    model, optimizer = distribute(model, workload.make_optimizer(model.parameters()))
    inputs, targets = models.text_batch(sum(parts))
    if _script != DATA_PARALLEL:
        inputs, targets = (each.split(list(parts))[worker.rank] for each in (inputs, targets))
    if _script == WRAPPED:
        optimizer.set_weight(len(inputs))

    def step() -> None:
        optimizer.zero_grad()
        with torch.autocast("cpu", torch.bfloat16):
            loss = workload.loss(model(inputs), targets)
        loss.backward()
        optimizer.step()

    select_training(step, model)


def select_training(step: Call, model: nn.Module) -> None:
    """Selects a step after which all ranks must have the same parameters of ``model``."""
    _steps[:] = step, lambda: sum(x.detach().double().sum().item() for x in model.parameters())


def prepare_average(recording: str, nbytes: int) -> None:
    """Selects a blocking allreduce of recorded gradients in place. Gloo only adds them."""
    periods = _periods(recording)
    source = _repeated(periods[worker.rank], nbytes // periods.element_size())
    tensor = source.clone()
    if worker.hvd:
        step, result = partial(worker.hvd.allreduce_, tensor), periods.float().mean(0)
    else:
        step, result = partial(dist.all_reduce, tensor), periods.float().sum(0)

    def check() -> int:
        return _checked_bits("the allreduce", [tensor], [_repeated(result, len(tensor))])

    _steps[:] = step, check, partial(tensor.copy_, source)


def prepare_sum(nbytes: int, background_tensors: int = 0, poll_interval_s: float = 0) -> None:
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

    step = in_background if background_tensors else blocking
    check = partial(_checked_bits, "the allreduce", [tensor], [expected])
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
