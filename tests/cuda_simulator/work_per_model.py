"""Measures the buckets of real models with hora and with DDP. Prints JSON. Run on every rank."""

from __future__ import annotations

import gc
import json
import sys
from collections.abc import Callable
from pathlib import Path

import hora.torch as hvd
import torch
import torch.distributed as dist

import cuda_simulator
from cuda_simulator.model_shapes import Model, bert_large, densenet121, llama_with_lora, resnet50

sys.path.append(str(Path(__file__).parents[1] / "python"))
from support.jobs.waiting import wait_until

MODELS = resnet50, densenet121, bert_large, llama_with_lora


def bytes_outside_pytorch() -> int:
    free, total = torch.cuda.mem_get_info()
    return total - free - torch.cuda.memory_reserved()


def measure(model: Model, step: Callable[[], None], warmup_steps: int) -> dict[str, int]:
    """Returns the figures of the step that follows the warmup. All gradients are float32."""
    sent_bytes = []

    def record_sent_bytes(_gradient: torch.Tensor) -> None:
        wait_until(lambda: not hvd.debug_state()["pending"], "the submitted operations")
        sent_bytes.append(4 * sum(cuda_simulator.allreduce_counts()[first:]))

    outside = bytes_outside_pytorch()
    for _ in range(warmup_steps):
        step()
        model.zero_grad()
    torch.cuda.synchronize()
    torch.cuda.reset_peak_memory_stats()
    first = len(cuda_simulator.allreduce_counts())
    last, tenth_last = model.trainable[0], model.trainable[9]
    with last.register_hook(record_sent_bytes), tenth_last.register_hook(record_sent_bytes):
        step()
    torch.cuda.synchronize()
    model.zero_grad()
    counts = cuda_simulator.allreduce_counts()[first:]
    peak = torch.cuda.memory_stats()["requested_bytes.all.peak"] + bytes_outside_pytorch() - outside
    needed = sum(each.nbytes for each in [*model.parameters(), *model.trainable])
    return {
        "nccl_calls": len(counts),
        "bytes": 4 * sum(counts),
        "bytes_before_last_ten": sent_bytes[0],
        "bytes_before_last": sent_bytes[1],
        "additional_bytes": peak - needed,
    }


def measure_hora(model: Model, has_groups: bool, has_names: bool) -> dict[str, int]:
    hvd.shutdown()  # frees the fusion buffer
    hvd.init()
    parameters = list(model.parameters())
    groups = [
        {"params": [each for each in parameters if each.dim() > 1], "weight_decay": 0.01},
        {"params": [each for each in parameters if each.dim() == 1]},
    ]
    optimizer = hvd.DistributedOptimizer(
        torch.optim.SGD(groups if has_groups else parameters, lr=0.1),
        model.by_name.items() if has_names else None,
        check_replicas=False,
    )

    def step() -> None:
        model().backward()
        optimizer.synchronize()

    return measure(model, step, warmup_steps=1)


def measure_ddp(model: Model) -> dict[str, int]:
    wrapped = torch.nn.parallel.DistributedDataParallel(model, init_sync=False)
    return measure(model, lambda: wrapped().backward(), warmup_steps=2)


def main() -> None:
    hvd.init()
    hvd.set_device()
    gc.freeze()  # shortens the collections that free the previous model
    report = {shapes.__name__: {} for shapes in MODELS}

    def add(variant: str, function: Callable[..., dict[str, int]], **options: bool) -> None:
        for shapes in MODELS:
            gc.collect()
            report[shapes.__name__][variant] = function(Model(shapes()), **options)

    add("one group", measure_hora, has_groups=False, has_names=True)
    add("weight decay", measure_hora, has_groups=True, has_names=False)
    dist.init_process_group("nccl")
    add("DDP", measure_ddp)
    dist.destroy_process_group()
    if hvd.rank() == 0:
        print(json.dumps(report))


if __name__ == "__main__":
    main()
