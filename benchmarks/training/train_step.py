"""Measures the time of a training step on several ranks, and its communication overhead.

    python benchmarks/training/train_step.py -np 2 --model digits

The modes are interleaved on the same ranks in one run, so noise affects all modes alike:

    alone     rank 0 trains while the other ranks sleep (single-process baseline)
    apart     all ranks train without communication, sharing only caches and memory bandwidth
    hora      DistributedOptimizer
    views     DistributedOptimizer(gradient_as_bucket_view=True)
    gloo      DistributedDataParallel on torch.distributed's gloo
    ddp       DistributedDataParallel on hora
    free      DistributedDataParallel without communication; a step takes its slowest rank's time
    fsdp      fully_shard on hora; fsdp-gloo: on gloo

Every rank computes the same local batch in all modes. A time is the median over rounds (--turns)
of rank 0's mean step time, and ``p90`` is the 90th percentile of single steps. ``lockstep`` is
``apart`` with each step taking its slowest rank's time, which is the cost of synchronous training
with free communication. The columns ``added``, ``beside`` and ``beyond`` give the overhead over
``alone``, ``apart`` and ``lockstep``. The column ``gloo`` gives the speedup over DDP on gloo.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from launching import start_workers
from models import WORKLOADS, Workload

Step = Callable[[], None]
MODES = ("alone", "apart", "hora", "views", "gloo", "ddp", "free", "fsdp", "fsdp-gloo")


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("-np", "--num-proc", type=int, default=2, help="ranks (%(default)s)")
    parser.add_argument("--model", choices=WORKLOADS, default="digits", help="model (%(default)s)")
    parser.add_argument("--modes", default=",".join(MODES), help="modes to compare (%(default)s)")
    parser.add_argument("--turns", type=int, default=30, help="rounds per mode (%(default)s)")
    parser.add_argument(
        "--seconds", type=float, default=0.1, help="approximate time of one round (%(default)s)"
    )
    parser.add_argument("--output", type=Path, help="JSONL to append to")
    parser.add_argument("--worker", action="store_true", help=argparse.SUPPRESS)
    return parser.parse_args()


def plain_step(workload: Workload) -> Step:
    return training_step(workload, workload.model, workload.make_optimizer(workload.model))


def training_step(workload: Workload, model: Any, optimizer: torch.optim.Optimizer) -> Step:
    def step() -> None:
        optimizer.zero_grad()
        workload.loss_fn(model).backward()
        optimizer.step()

    return step


def hora_step(workload: Workload, **options: Any) -> Step:
    import hora.torch as hvd

    model = workload.model
    optimizer = hvd.DistributedOptimizer(
        workload.make_optimizer(model), model.named_parameters(), **options
    )
    return training_step(workload, model, optimizer)


def completed_future(bucket: Any) -> torch.futures.Future[torch.Tensor]:
    """Returns a completed future with the unreduced bucket, for a no-op communication hook."""
    future: torch.futures.Future[torch.Tensor] = torch.futures.Future()
    future.set_result(bucket.buffer())
    return future


def new_group(backend: str) -> Any:
    import torch.distributed as dist

    if not dist.is_initialized():
        dist.init_process_group("gloo")
    return dist.new_group(backend=backend)


def fsdp_step(workload: Workload, backend: str) -> Step:
    from torch.distributed.device_mesh import DeviceMesh
    from torch.distributed.fsdp import fully_shard

    fully_shard(workload.model, mesh=DeviceMesh.from_group(new_group(backend), "cpu"))
    return plain_step(workload)


def ddp_step(workload: Workload, backend: str, communicates: bool = True) -> Step:
    from torch.nn.parallel import DistributedDataParallel

    model = DistributedDataParallel(
        workload.model, process_group=new_group(backend), gradient_as_bucket_view=True
    )
    if not communicates:
        model.register_comm_hook(None, lambda _, bucket: completed_future(bucket))
    return training_step(workload, model, workload.make_optimizer(workload.model))


def steps_by_mode(make: Callable[[], Workload], modes: list[str]) -> dict[str, Step]:
    """Returns a step function for each mode, each with its own model and optimizer."""
    makers: dict[str, Callable[[], Step]] = {
        "alone": lambda: plain_step(make()),
        "apart": lambda: plain_step(make()),
        "hora": lambda: hora_step(make()),
        "views": lambda: hora_step(make(), gradient_as_bucket_view=True),
        "gloo": lambda: ddp_step(make(), "gloo"),
        "ddp": lambda: ddp_step(make(), "hora"),
        "free": lambda: ddp_step(make(), "gloo", communicates=False),
        "fsdp": lambda: fsdp_step(make(), "hora"),
        "fsdp-gloo": lambda: fsdp_step(make(), "gloo"),
    }
    return {mode: makers[mode]() for mode in modes}


def step_times(step: Step, steps: int) -> torch.Tensor:
    """Runs ``steps`` steps and returns the time of each in seconds."""
    timestamps = [time.perf_counter()]
    for _ in range(steps):
        step()
        timestamps.append(time.perf_counter())
    return torch.tensor(timestamps, dtype=torch.float64).diff()


def measure(step_fns: dict[str, Step], turns: int, seconds: float) -> dict[str, list[torch.Tensor]]:
    """Returns this rank's step times in seconds, for each round of each mode."""
    import hora.torch as hvd

    count = {}
    for mode, step in step_fns.items():  # warm up and choose a common step count
        step_times(step, 10)
        longest = hvd.allreduce(step_times(step, 10).mean(), op=hvd.Max).item()
        count[mode] = max(2, int(seconds / longest))
    samples: dict[str, list[torch.Tensor]] = {mode: [] for mode in (*step_fns, "lockstep")}
    for _ in range(turns):
        for mode, step in step_fns.items():
            hvd.barrier()
            if mode == "alone" and hvd.rank() != 0:
                continue
            times = step_times(step, 1 + count[mode])[1:]  # the first step warms the caches
            if mode == "free":
                times = hvd.allreduce(times, op=hvd.Max)
            samples[mode].append(times)
            if mode == "apart":
                samples["lockstep"].append(hvd.allreduce(times, op=hvd.Max))
    return {mode: times for mode, times in samples.items() if times}


def print_table(
    workload: Workload, ranks: int, median: dict[str, float], p90: dict[str, float]
) -> None:
    tensors = len(list(workload.model.parameters()))
    print(f"# {ranks} ranks, {tensors} gradients, {workload.gradient_bytes} bytes")
    print(f"{'mode':>9} {'us/step':>10} {'p90':>10}", "   added   beside   beyond   gloo")
    for mode, seconds in median.items():
        columns = [f"{mode:>9} {seconds * 1e6:>10.1f} {p90[mode] * 1e6:>10.1f}"]
        for base in ("alone", "apart", "lockstep"):
            text = f"{100 * (seconds / median[base] - 1):+.1f}%" if base in median else ""
            columns.append(f"{text:>8}")
        columns.append(f"{median['gloo'] / seconds:>6.2f}" if "gloo" in median else "")
        print(*columns, flush=True)


def records(
    args: argparse.Namespace, ranks: int, median: dict[str, float], p90: dict[str, float]
) -> list[str]:
    """Returns one JSON line per mode."""
    keys = {"benchmark": "train_step", "model": args.model, "ranks": ranks}
    return [
        json.dumps(
            keys | {"mode": mode, "time_us": seconds * 1e6, "p90_us": p90[mode] * 1e6},
            sort_keys=True,
        )
        for mode, seconds in median.items()
    ]


def run_worker(args: argparse.Namespace) -> None:
    """Runs the benchmark on one rank."""
    import hora.torch as hvd

    torch.set_num_threads(int(os.environ["OMP_NUM_THREADS"]))
    hvd.init()
    step_fns = steps_by_mode(WORKLOADS[args.model], args.modes.split(","))
    samples = measure(step_fns, args.turns, args.seconds)
    if hvd.rank() == 0:
        median = {
            mode: statistics.median(t.mean().item() for t in samples[mode]) for mode in samples
        }
        p90 = {mode: torch.cat(times).quantile(0.9).item() for mode, times in samples.items()}
        print_table(WORKLOADS[args.model](), hvd.size(), median, p90)
        if args.output:
            with args.output.open("a") as out:
                out.writelines(f"{line}\n" for line in records(args, hvd.size(), median, p90))
    hvd.shutdown()


def main() -> int:
    args = parse_arguments()
    if args.worker:
        run_worker(args)
        return 0
    return start_workers(args.num_proc)


if __name__ == "__main__":
    sys.exit(main())
