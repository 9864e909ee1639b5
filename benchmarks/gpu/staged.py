"""Host-staged allreduce of GPU tensors, interleaved with the Gloo backend of torch.distributed.

    horarun -np 2 --gpu-backend staged python benchmarks/gpu/staged.py

The ranks may share a GPU. Each call is timed until its result is ready. Rank 0 prints one JSON line
per size and library with the median time in µs and the number of incorrect elements.
"""

from __future__ import annotations

import json
import statistics
import time
from collections.abc import Callable

import hora.torch as hvd
import torch
import torch.distributed as dist

SIZES = tuple(1 << power for power in range(20, 27))
ROUNDS, WARMUP = 15, 3


def hora_allreduce(tensor: torch.Tensor) -> None:
    hvd.allreduce_(tensor, op=hvd.Sum, name="staged")


def gloo_allreduce(tensor: torch.Tensor) -> None:
    dist.all_reduce(tensor)


LIBRARIES: dict[str, Callable[[torch.Tensor], None]] = {
    "hora": hora_allreduce,
    "gloo": gloo_allreduce,
}


def main() -> None:
    hvd.init()
    hvd.set_device(hvd.local_rank() % torch.cuda.device_count())
    dist.init_process_group("gloo", rank=hvd.rank(), world_size=hvd.size())
    for nbytes in SIZES:
        tensor = torch.empty(nbytes // 4, device="cuda")
        times: dict[str, list[float]] = {name: [] for name in LIBRARIES}
        wrong = dict.fromkeys(LIBRARIES, 0)
        for round_index in range(-WARMUP, ROUNDS):
            for name, call in LIBRARIES.items():
                tensor.fill_(hvd.rank() + 1)
                torch.cuda.synchronize()
                hvd.barrier()
                begin = time.perf_counter()
                call(tensor)
                torch.cuda.synchronize()
                if round_index >= 0:
                    times[name].append(time.perf_counter() - begin)
                total = hvd.size() * (hvd.size() + 1) // 2
                wrong[name] += int((tensor != total).sum())
        for name, samples in times.items():
            if hvd.rank() == 0:
                print(json.dumps({
                    "peer": name, "ranks": hvd.size(), "bytes": nbytes,
                    "time_us": round(statistics.median(samples) * 1e6, 1),
                    "GB/s": round(nbytes / statistics.median(samples) / 1e9, 2),
                    "wrong": wrong[name],
                }), flush=True)  # fmt: skip
    dist.destroy_process_group()
    hvd.shutdown()


if __name__ == "__main__":
    main()
