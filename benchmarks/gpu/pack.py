"""Baseline for packing and unpacking ResNet-50 gradients: one PyTorch ``copy_`` per tensor.

    python benchmarks/gpu/pack.py

pack_bench (tests/gpu) measures hora's single-launch kernel and the device's copy bandwidth.
Throughput counts both bytes read and bytes written. Prints one JSON line.
"""

from __future__ import annotations

import json
import statistics

import torch
from resnet import resnet50

ROUNDS, CALLS, WARMUP = 11, 20, 2


def main() -> None:
    parameters = [p.detach().cuda() for p in resnet50().parameters()]
    flat = torch.empty(sum(p.numel() for p in parameters), device="cuda")
    views = [
        view.view(p.shape)
        for view, p in zip(flat.split([p.numel() for p in parameters]), parameters, strict=True)
    ]

    def pack_and_unpack() -> None:
        for view, parameter in zip(views, parameters, strict=True):
            view.copy_(parameter)
        for view, parameter in zip(views, parameters, strict=True):
            parameter.copy_(view)

    begin, end = (torch.cuda.Event(enable_timing=True) for _ in range(2))
    times_us = []
    for round_index in range(-WARMUP, ROUNDS):
        begin.record()
        for _ in range(CALLS):
            pack_and_unpack()
        end.record()
        end.synchronize()
        if round_index >= 0:
            times_us.append(begin.elapsed_time(end) * 1e3 / CALLS)
    time_us, nbytes = statistics.median(times_us), 4 * flat.numel() * flat.element_size()
    print(json.dumps({
        "way": "one copy_ per tensor", "tensors": len(parameters), "bytes": nbytes,
        "us": round(time_us, 1), "GB/s": round(nbytes / time_us / 1e3, 1),
    }))  # fmt: skip


if __name__ == "__main__":
    main()
