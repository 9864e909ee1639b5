"""Host-side latency of one operation on a GPU tensor, on one rank with NCCL.

    HORA_NCCL_ALONE=1 horarun -np 1 --gpu-backend nccl python benchmarks/gpu/submit.py

Measures from the call until the work is enqueued on the stream. ``wait`` returns at that point,
because it blocks the current stream and not the host. The GPU is idle before each call. Prints one
JSON line per size and operation in ways.py, with the medians in µs and the work that they include.
"""

from __future__ import annotations

import json
import sys
import time
from typing import Any

import hora.torch as hvd
import torch
import ways

SAMPLES, WARMUP = 1000, 100
SIZES = (4, 1 << 20, 64 << 20)


def measure(operation: ways.Operation, nbytes: int) -> dict[str, Any]:
    tensor = torch.ones(nbytes // 4, device="cuda")
    submitted, launched = [], []
    for sample in range(-WARMUP, SAMPLES):
        torch.cuda.synchronize()
        begin = time.perf_counter_ns()
        handle = operation.start(hvd, tensor)
        after_submit = time.perf_counter_ns()
        handle.wait()
        end = time.perf_counter_ns()
        if sample >= 0:
            submitted.append(after_submit - begin)
            launched.append(end - begin)
    if not torch.equal(tensor.abs(), torch.ones_like(tensor)):
        raise RuntimeError(f"{operation.name} of {nbytes} bytes: incorrect result")
    return ways.summary(operation, nbytes, submitted, launched)


def main() -> None:
    if not ways.is_nccl_called():
        sys.exit(f"submit: a single rank does not call NCCL by default. Set {ways.FORCE_NCCL}=1")
    hvd.init()
    hvd.set_device(0)
    for operation in ways.OPERATIONS:
        for nbytes in SIZES:
            print(json.dumps(measure(operation, nbytes)), flush=True)
    hvd.shutdown()


if __name__ == "__main__":
    main()
