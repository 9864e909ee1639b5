"""The parts of ``hora test --gpu`` that have no counterpart on the CPU."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import timedelta

import torch
import torch.distributed as dist

import hora.torch as hvd
from hora.cli.self_test.cases import difference

Checks = Iterator[tuple[str, str]]  # a label, and a failure or ""

_ELEMENTS = 1 << 18
_PRODUCER_KERNELS = 20
_ROUNDS = 5
_TORCH_TIMEOUT = timedelta(seconds=30)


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


def start_torch_nccl(device: torch.device) -> str:
    """Creates a default group of PyTorch's NCCL backend. Returns why that is impossible, or ""."""
    uuid = str(torch.cuda.get_device_properties(device).uuid)
    ranks = hvd.allgather_object((uuid, dist.is_nccl_available()), allow_pickle=False)
    if not all(has_nccl for _, has_nccl in ranks):
        return "PyTorch has no NCCL"
    if len({gpu for gpu, _ in ranks}) < len(ranks):
        return "ranks share a GPU"
    dist.init_process_group("nccl", timeout=_TORCH_TIMEOUT, device_id=device)
    return ""


def check_beside_torch_nccl(device: torch.device) -> Checks:
    """Runs hora's and PyTorch's allreduces at the same time, and compares their results."""
    for step in range(_ROUNDS):
        of_torch = torch.full((_ELEMENTS,), float(hvd.rank() + step), device=device)
        handle = hvd.allreduce_async(of_torch.clone(), name="self_test.beside", op=hvd.Sum)
        work = dist.all_reduce(of_torch, async_op=True)
        of_hora = handle.wait()
        work.wait()
        yield f"allreduce {step} beside PyTorch's", difference(of_hora, of_torch)
