"""Counts the work of training steps with the parameter shapes of real models. Prints it as JSON.

Run on every rank, with the name of the API's module: ``hora.torch`` or ``horovod.torch``.
"""

from __future__ import annotations

import contextlib
import importlib
import json
import sys
from collections import Counter
from collections.abc import Callable

import torch
import torch.distributed as dist

import cuda_simulator
from cuda_simulator.model_shapes import Model, Shapes, bert_large, resnet50


def model_of(shapes: Shapes) -> tuple[Model, torch.optim.Optimizer]:
    model = Model(shapes)
    return model, torch.optim.SGD(model.parameters(), lr=0.1)


def count_step(model: Callable[[], torch.Tensor], optimizer: torch.optim.Optimizer) -> Counter[str]:
    python_calls = 0

    def count_call(_frame: object, event: str, _argument: object) -> None:
        nonlocal python_calls
        python_calls += event == "call"

    before = cuda_simulator.count_work()
    with torch.autograd.set_multithreading_enabled(False):  # runs the hooks on this thread
        sys.setprofile(count_call)
        optimizer.zero_grad()
        model().backward()
        optimizer.step()
        sys.setprofile(None)
    work = cuda_simulator.count_work()
    work.subtract(before)
    return Counter(work, python_calls=python_calls)


def count_hora(hvd, shapes: Shapes) -> list[Counter[str]]:
    """Returns the work of steps 3 to 5, without the Python calls of an undistributed step."""
    model, optimizer = model_of(shapes)
    plain = [count_step(model, optimizer) for _ in range(2)][-1]
    hvd.broadcast_parameters(model.state_dict(), root_rank=0)
    optimizer = hvd.DistributedOptimizer(optimizer, named_parameters=model.named_parameters())
    for _ in range(2):
        count_step(model, optimizer)
    # A held GPU also reveals a host that waits by polling: the step would never end.
    may_wait = hvd.__name__ != "hora.torch"
    with contextlib.nullcontext() if may_wait else cuda_simulator.held(torch.cuda.current_stream()):
        steps = [count_step(model, optimizer) for _ in range(3)]
        hvd.barrier()
    torch.cuda.synchronize()
    for step in steps:
        step.subtract(plain)
    return steps


def count_ddp(shapes: Shapes) -> int:
    """Returns the NCCL calls of DDP's third step, which has the final buckets."""
    model, optimizer = model_of(shapes)
    wrapped = torch.nn.parallel.DistributedDataParallel(model)
    return [count_step(wrapped, optimizer) for _ in range(3)][-1]["nccl_calls"]


def main(api: str) -> None:
    hvd = importlib.import_module(api)
    hvd.init()
    torch.cuda.set_device(hvd.local_rank())
    models = {"resnet50": resnet50(), "bert_large": bert_large()}
    report = {
        name: {"parameters": len(shapes), "steps": count_hora(hvd, shapes)}
        for name, shapes in models.items()
    }
    if api == "hora.torch":
        dist.init_process_group("nccl")
        for name, shapes in models.items():
            report[name]["ddp_calls"] = count_ddp(shapes)
        dist.destroy_process_group()
    if hvd.rank() == 0:
        print(json.dumps(report))


if __name__ == "__main__":
    main(sys.argv[1])
