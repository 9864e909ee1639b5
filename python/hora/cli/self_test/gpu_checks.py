"""The parts of ``hora test --gpu`` that have no counterpart on the CPU."""

from __future__ import annotations

import copy
import os
import re
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from unittest import mock

import torch
import torch.distributed as dist
from torch import nn

import hora.torch as hvd
from hora.cli.self_test.cases import difference
from hora.config.env_vars import get_value
from hora.torch.distributed.nccl_groups import gpu_identity

Checks = Iterator[tuple[str, str]]  # a label, and a failure or ""

_ELEMENTS = 1 << 18
_PRODUCER_KERNELS = 20
_ROUNDS = 5
_LAYERS = 3
_WIDTH = 2048  # A layer has 16 MiB of gradients, so two layers fill a bucket.
_BATCH_SIZE = 2
_TRAINING_STEPS = 3
_LOSS_SCALE = 1024.0
_LAG_CYCLES = 40_000_000  # about 20 ms
_TOLERANCE = 0.01  # relative to a parameter's update; float16 rounds to about 0.001
_LOGGED_PROBLEM = re.compile(r"hora(?:\[rank \d+\])? (?:warning|error): (.*)")


def act_as_separate_host() -> None:
    """Makes NCCL treat this process as a host, so that ranks with one GPU use it over loopback."""
    os.environ.update(
        NCCL_HOSTID=f"hora-test-{os.getpid()}",
        NCCL_NET="Socket",
        NCCL_SOCKET_IFNAME="=lo",
        NCCL_NVLS_ENABLE="0",
        NCCL_MNNVL_ENABLE="0",
    )


def check_side_streams(device: torch.device) -> Checks:
    """Produces each input on one stream and consumes the result on another, without host waits."""
    producer, consumer = (torch.cuda.Stream() for _ in range(2))  # type: ignore[no-untyped-call]
    for step in range(_ROUNDS):
        with torch.cuda.stream(producer):
            tensor = torch.full((_ELEMENTS,), float(step), device=device)
            for _ in range(_PRODUCER_KERNELS):
                tensor += 1
            handle = hvd.allreduce_async(tensor, name="self_test.streams", op=hvd.Sum)
            del tensor
            torch.full((_ELEMENTS,), -1.0, device=device)  # must not get the input's memory
        with torch.cuda.stream(consumer):
            total = (handle.wait() + 1).cpu()
        reference = torch.full((_ELEMENTS,), (step + _PRODUCER_KERNELS) * hvd.size() + 1.0)
        yield f"allreduce {step} between two streams", difference(total, reference)


def check_mixed_precision(device: torch.device) -> Checks:
    """Trains on a side stream, and compares the result with one process that has all batches."""
    initial = _new_model()
    inputs = torch.randn(_TRAINING_STEPS, hvd.size(), _BATCH_SIZE, _WIDTH)
    with torch.cuda.stream(torch.cuda.Stream()):  # type: ignore[no-untyped-call]
        inputs = inputs.to(device)
        actual = _train(initial, inputs, is_distributed=True)
        expected = _train(initial, inputs, is_distributed=False)
    for name, before in initial.state_dict().items():
        error = float((actual[name] - expected[name]).norm() / (expected[name] - before).norm())
        failure = f"differs by {error:.1%} from that of one process"
        yield f"the update of {name}", "" if error <= _TOLERANCE else failure


def _new_model() -> nn.Module:
    torch.manual_seed(0)
    layers = (nn.Sequential(nn.Linear(_WIDTH, _WIDTH), nn.Tanh()) for _ in range(_LAYERS))
    return nn.Sequential(*layers)


def _train(
    initial: nn.Module, inputs: torch.Tensor, is_distributed: bool
) -> dict[str, torch.Tensor]:
    """Returns the weights of a trained copy. ``inputs`` has a batch for each step and rank."""
    model = copy.deepcopy(initial).to(inputs.device)
    optimizer: torch.optim.Optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    if is_distributed:
        optimizer = hvd.wrap_optimizer(optimizer, model)
    scaler = torch.amp.GradScaler("cuda", init_scale=_LOSS_SCALE)
    for batches in inputs:
        batch = batches[hvd.rank()] if is_distributed else batches.flatten(0, 1)
        optimizer.zero_grad()
        with torch.autocast("cuda", torch.float16):
            loss = nn.functional.mse_loss(model(batch), batch)
        # A reduction that does not wait for this stream then reads gradients before they exist.
        torch.cuda._sleep(_LAG_CYCLES)  # type: ignore[no-untyped-call]
        torch.autograd.backward(scaler.scale(loss))
        scaler.step(optimizer)
        scaler.update()
    return {name: weight.cpu() for name, weight in model.state_dict().items()}


def check_late_rank(device: torch.device, delay_s: float) -> Checks:
    """Shuts hora down. Rank 0 uses its GPU for ``delay_s`` longer, as if it saved a checkpoint."""
    total = hvd.allreduce(torch.ones(_ELEMENTS, device=device), name="self_test.last", op=hvd.Sum)
    if hvd.rank() == 0:
        time.sleep(delay_s)
    yield "the last allreduce", difference(total, torch.full((_ELEMENTS,), float(hvd.size())))
    yield "shutdown", "; ".join(_LOGGED_PROBLEM.findall(_log_of_shutdown()))


def _log_of_shutdown() -> str:
    """Shuts hora down, and returns what the process has written to stderr meanwhile."""
    descriptor = sys.stderr.fileno()
    with tempfile.TemporaryFile("w+") as log:
        original = os.dup(descriptor)
        os.dup2(log.fileno(), descriptor)
        try:
            hvd.shutdown()
        finally:
            os.dup2(original, descriptor)
            os.close(original)
        log.seek(0)
        return log.read()


def nccl_obstacle(device: torch.device) -> str:
    """Returns why the ranks cannot use NCCL, or "". This is a collective."""
    own = gpu_identity(device), dist.is_nccl_available()
    ranks = hvd.allgather_object(own, allow_pickle=False)
    if not all(has_nccl for _, has_nccl in ranks):
        return "PyTorch has no NCCL"
    return "ranks share a GPU" if len({gpu for gpu, _ in ranks}) < len(ranks) else ""


def can_compare_transports(device: torch.device) -> bool:
    """Returns whether the job spans hosts, and may use NCCL between them. This is a collective."""
    is_forbidden = (
        get_value("HORA_DATA_PLANE", os.environ) == "tls"
        or get_value("HORA_GPU_BACKEND", os.environ) == "staged"
    )
    is_possible = hvd.size() > hvd.local_size() and not is_forbidden
    return not nccl_obstacle(device) and all(hvd.allgather_object(is_possible, allow_pickle=False))


@contextmanager
def restarted_with(backend: str, device: torch.device) -> Iterator[None]:
    """Restarts hora with this value of HORA_GPU_BACKEND, and afterward as it was before."""

    def restart() -> None:
        hvd.shutdown()
        hvd.init()
        hvd.set_device(device)

    # The warnings of this backend would not apply to the user's jobs.
    with mock.patch.dict(os.environ, HORA_GPU_BACKEND=backend, HORA_LOG_LEVEL="error"):
        restart()
        yield
    restart()


def mixed_precision_step(device: torch.device) -> Callable[[], None]:
    """Returns a training step under autocast, whose gradients hora's transport can pack."""
    batch = torch.randn(_BATCH_SIZE, _WIDTH, device=device)
    model = _new_model().to(device)
    optimizer = hvd.wrap_optimizer(torch.optim.SGD(model.parameters(), lr=0.0), model)
    dtype = torch.bfloat16 if torch.cuda.is_bf16_supported() else torch.float16

    def step() -> None:
        optimizer.zero_grad()
        with torch.autocast("cuda", dtype):
            loss = model(batch).sum()
        loss.backward()
        optimizer.step()

    return step


def training_steps(device: torch.device) -> dict[str, Callable[[], None]]:
    """Returns a step of the same model with "hora" and with "ddp". Needs a default group."""
    batch = torch.randn(_BATCH_SIZE, _WIDTH, device=device)

    def step(model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
        optimizer.zero_grad()
        model(batch).mean().backward()
        optimizer.step()

    model = _new_model().to(device)
    ddp = nn.parallel.DistributedDataParallel(copy.deepcopy(model))
    wrapped = hvd.wrap_optimizer(torch.optim.SGD(model.parameters(), lr=0.0), model)
    return {
        "hora": partial(step, model, wrapped),
        "ddp": partial(step, ddp, torch.optim.SGD(ddp.parameters(), lr=0.0)),
    }


def check_beside_torch_nccl(device: torch.device) -> Checks:
    """Runs hora's and PyTorch's allreduces at the same time, and compares their results."""
    for step in range(_ROUNDS):
        of_torch = torch.full((_ELEMENTS,), float(hvd.rank() + step), device=device)
        handle = hvd.allreduce_async(of_torch.clone(), name="self_test.beside", op=hvd.Sum)
        work = dist.all_reduce(of_torch, async_op=True)
        of_hora = handle.wait()
        work.wait()
        yield f"allreduce {step} beside PyTorch's", difference(of_hora, of_torch)
