"""The calls that the ranks time for goals/gpu_goals.py.

Without a GPU they use CPU tensors, so that ``--quick`` can test them on any machine.
"""

from __future__ import annotations

import statistics
import time
from functools import partial

import hora.torch as hvd
import torch
import torch.distributed as dist
from torch import nn

from benchmarks.goals import collectives
from benchmarks.goals.process_groups import process_group
from benchmarks.goals.worker import Call, InPlaceCall
from benchmarks.gpu.resnet import resnet50

# The operations whose launch is timed. With one rank, NCCL starts no communication kernel except
# for alltoall, so these times do not predict those of several ranks.
LAUNCHES = {
    "sum in place": partial(hvd.allreduce_async_, op=hvd.Sum),  # NCCL enqueues nothing
    "sum out of place": partial(hvd.allreduce_async, op=hvd.Sum),  # NCCL copies to the output
    # hora's scale kernel and NCCL's average kernel.
    "scaled average in place": partial(hvd.allreduce_async_, op=hvd.Average, prescale_factor=-1.0),
    "alltoall": hvd.alltoall_async,  # NCCL's send and receive, with their proxy thread
}


def select_device() -> str:
    """Selects this rank's GPU, which other ranks may share, and returns the device type."""
    if not torch.cuda.is_available():
        return "cpu"
    hvd.set_device(hvd.local_rank() % torch.cuda.device_count())
    return "cuda"


def synchronize() -> None:
    if torch.cuda.is_available():
        torch.cuda.synchronize()


def copy_each_tensor() -> Call:
    """Returns a call that packs and unpacks ResNet-50 with one ``copy_`` per tensor."""
    device = select_device()
    tensors = [each.detach().flatten().to(device) for each in resnet50().parameters()]
    views = torch.cat(tensors).split([len(each) for each in tensors])
    copies = [*zip(views, tensors, strict=True), *zip(tensors, views, strict=True)]

    def pack_and_unpack() -> None:
        for target, source in copies:
            target.copy_(source)
        synchronize()

    return pack_and_unpack


def launch_seconds(operation: str, nbytes: int, samples: int) -> dict[str, float]:
    """Returns the time to "submit" an operation on an idle GPU, and to "launch" it on the stream.

    ``wait`` returns after the launch, because it blocks the current stream and not the host.
    """
    source = torch.randn(nbytes // 4, device=select_device())
    tensor = source.clone()
    times = []
    for _ in range(samples + samples // 10):
        synchronize()
        start = time.perf_counter()
        handle = LAUNCHES[operation](tensor, name="launch")
        submitted = time.perf_counter()
        handle.wait()
        times.append((submitted - start, time.perf_counter() - start))
    if not torch.equal(tensor.abs(), source.abs()):
        raise AssertionError(f"{operation} of {nbytes} bytes returned a wrong result")
    submit, launch = zip(*times[-samples:], strict=True)
    medians = {"submit": statistics.median(submit), "launch": statistics.median(launch)}
    return medians | {"90th percentile": statistics.quantiles(launch, n=10)[-1]}


def resnet_steps(is_distributed: bool, steps: int, batch: int, pixels: int) -> Call:
    """Returns ``steps`` training steps of ResNet-50, with bfloat16 autocast and channels_last."""
    device = select_device()
    torch.backends.cudnn.benchmark = True
    torch.manual_seed(0)
    model = resnet50().to(device, memory_format=torch.channels_last)
    images = torch.randn(batch, 3, pixels, pixels).to(device, memory_format=torch.channels_last)
    labels = torch.randint(1000, (batch,), device=device)
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-3, momentum=0.9)
    if is_distributed:
        optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters())

    def train() -> None:
        for _ in range(steps):
            optimizer.zero_grad()
            with torch.autocast(device, torch.bfloat16, enabled=device == "cuda"):
                loss = nn.functional.cross_entropy(model(images), labels)
            loss.backward()
            optimizer.step()
        synchronize()

    return train


def staged_allreduce(library: str, nbytes: int) -> InPlaceCall:
    """Returns an allreduce of "hora" or "Gloo" that lasts until its result is ready."""
    source = collectives.input_of(hvd.rank(), nbytes // 4).to(select_device())
    tensor = source.clone()
    reduce = {
        "hora": partial(hvd.allreduce_, op=hvd.Sum, name="staged"),
        "Gloo": partial(dist.all_reduce, group=process_group("gloo")),
    }[library]

    def call() -> None:
        reduce(tensor)
        synchronize()

    def reset() -> None:
        tensor.copy_(source)
        synchronize()

    call()
    collectives.check("allreduce", source, tensor.cpu())
    return InPlaceCall(call, reset)
