"""The calls that are timed on hosts with a delay. The functions run on the ranks.

A factory returns a call and a function that checks the result of its first run.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import hora
import psutil
import torch
import torch.distributed as dist
from hora.torch.distributed import HoraProcessGroup
from torch import nn

from benchmarks.goals import collectives, worker
from benchmarks.goals.results import KIB
from benchmarks.goals.worker import Call

Prepared = tuple[Call, Call]


def _no_check() -> None:
    pass


def _init() -> Prepared:
    worker.rank = int(os.environ["RANK"])
    worker.size = int(os.environ["WORLD_SIZE"])

    def check() -> None:
        if isinstance(dist.group.WORLD, HoraProcessGroup) != (
            os.environ["HORA_REPLACE_GLOO"] == "1"
        ):
            raise AssertionError(f"the default group is a {type(dist.group.WORLD).__name__}")

    return partial(dist.init_process_group, "gloo"), check


def _collective(function: str, nbytes: int) -> Prepared:
    op = collectives.DIST_FUNCTIONS[function]
    source, output = collectives.buffers(op, nbytes)
    source.copy_(collectives.input_of(worker.rank, source.numel()))
    call = collectives.dist_call(function, source, output, None)
    return call, partial(collectives.check, op, source, output)


def _ddp_step() -> Prepared:
    layers = [nn.Linear(512, 512) for _ in range(3)]
    wrapped = nn.parallel.DistributedDataParallel(nn.Sequential(*layers))
    values = collectives.input_of(worker.rank, 16 * 512).view(16, 512)

    def step() -> None:
        wrapped.zero_grad()
        wrapped(values).backward(values)

    def check() -> None:
        total = collectives.expected_output("allreduce", values.numel()).view_as(values).sum(0)
        if not torch.allclose(layers[-1].bias.grad, total / worker.size, atol=1e-4):
            raise AssertionError("DDP did not average the gradients")

    step()  # DDP rebuilds its buckets after the first step
    return step, check


def _array_collective(op: str) -> Prepared:
    hora.init()
    source, _ = collectives.buffers(op, 4)
    array = source.copy_(collectives.input_of(worker.rank, source.numel())).numpy()
    options = {"allreduce": {"op": hora.Sum}, "reducescatter": {"op": hora.Sum}}
    options["broadcast"] = {"root_rank": 0}
    function = partial(getattr(hora, op), array, name=op, **options.get(op, {}))
    outputs = []
    return (
        lambda: outputs.append(function()),
        lambda: collectives.check(op, source, torch.tensor(outputs[0])),
    )


INIT = "`init_process_group`"
NEW_GROUP = "`new_group`"
DDP_STEP = "DDP's exchange of 3 MB of gradients"
_FUNCTIONS = (
    *("all_reduce", "broadcast", "all_gather_single", "reduce_scatter_single"),
    *("all_to_all_single", "gather", "scatter", "reduce"),
)
_ARRAYS = {
    f"`hora.{op}`": partial(_array_collective, op)
    for op in ("allreduce", "broadcast", "allgather", "reducescatter", "alltoall")
}
_FACTORIES: dict[str, Callable[[], Prepared]] = {
    INIT: _init,
    NEW_GROUP: lambda: (dist.new_group, _no_check),
    "`barrier`": lambda: (dist.barrier, _no_check),
    **{f"`{x.removesuffix('_single')}`, 4 B": partial(_collective, x, 4) for x in _FUNCTIONS},
    "`all_reduce`, 128 KiB": partial(_collective, "all_reduce", 128 * KIB),
    DDP_STEP: _ddp_step,
    **_ARRAYS,
}

ARRAY_CALLS = list(_ARRAYS)
SMALLEST_CALLS = ["`barrier`", *(name for name in _FACTORIES if name.endswith(", 4 B"))]

_prepared: list[Call] = []


def prepare(name: str) -> None:
    _prepared[:] = _FACTORIES[name]()


def run_at(start: float) -> tuple[float, float]:
    """Runs the prepared call at ``start`` on the shared clock. Returns its real start and end."""
    time.sleep(max(0, start - time.monotonic()))
    start = time.monotonic()
    _prepared[0]()
    return start, time.monotonic()


def check_result() -> None:
    _prepared[1]()


def create_groups(count: int) -> None:
    for _ in range(count):
        dist.new_group()


def resources() -> dict[str, float]:
    """Returns the sockets, threads and resident memory of this process."""
    targets = []
    for descriptor in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):  # the listing's own descriptor is closed
            targets.append(os.readlink(descriptor))
    process = psutil.Process()
    return {
        "sockets": sum(target.startswith("socket:") for target in targets),
        "threads": process.num_threads(),
        "KB": process.memory_info().rss / 1e3,
    }
