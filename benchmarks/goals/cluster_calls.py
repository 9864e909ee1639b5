"""The calls that are timed on hosts with a delay. The functions run on the ranks.

A factory returns a call and a function that checks the result of its first run.
"""

from __future__ import annotations

import contextlib
import itertools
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
from benchmarks.goals.results import KIB, format_size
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


def _collective(function: str, nbytes: int, count: int = 1, is_async: bool = False) -> Prepared:
    op = collectives.DIST_FUNCTIONS[function]
    buffers = [collectives.buffers(op, nbytes) for _ in range(count)]
    calls = [collectives.dist_call(function, *each, None, is_async) for each in buffers]
    for source, _ in buffers:
        source.copy_(collectives.input_of(worker.rank, source.numel()))

    def call() -> None:
        for work in [each() for each in calls]:
            if is_async:
                work.wait()

    return call, lambda: [collectives.check(op, *each) for each in buffers]


def _ddp_step() -> Prepared:
    layers = [nn.Linear(512, 512) for _ in range(3)]
    wrapped = nn.parallel.DistributedDataParallel(nn.Sequential(*layers))

    def step() -> None:
        wrapped.zero_grad()
        ((worker.rank + 1) * wrapped(torch.ones(2, 512)).sum()).backward()

    def check() -> None:
        if not torch.allclose(layers[-1].bias.grad, torch.tensor(worker.size + 1.0)):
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


def _add_process_set() -> Prepared:
    hora.init()
    members = itertools.combinations(range(worker.size), worker.size - 1)  # each set must be new
    return lambda: hora.add_process_set(list(next(members))), _no_check


INIT = "`init_process_group`"
NEW_GROUP = "`new_group`"
ADD_PROCESS_SET = "`add_process_set`"
DDP_STEP = "DDP's exchange of 3 MB of gradients"
_SIZES = {
    "all_reduce": (4, 128 * KIB),
    "broadcast": (4, 128 * KIB),
    "all_gather_single": (4, 128 * KIB),
    "reduce_scatter_single": (4, 128 * KIB),
    "all_to_all_single": (4, 128 * KIB),
    "gather": (4,),
    "scatter": (4,),
}
_COMPARED: dict[str, Callable[[], Prepared]] = {
    INIT: _init,
    NEW_GROUP: lambda: (dist.new_group, _no_check),
    "`barrier`": lambda: (dist.barrier, _no_check),
    **{
        f"`{name.removesuffix('_single')}`, {format_size(size)}": partial(_collective, name, size)
        for name, sizes in _SIZES.items()
        for size in sizes
    },
    "20 broadcasts": partial(_collective, "broadcast", 4, 20),
    "20 asynchronous allreduces": partial(_collective, "all_reduce", 4, 20, True),
}
_ARRAYS = {
    f"`hora.{op}`": partial(_array_collective, op)
    for op in ("allreduce", "broadcast", "allgather", "reducescatter", "alltoall")
}
_FACTORIES = _COMPARED | _ARRAYS
_FACTORIES["`reduce`, 4 B"] = partial(_collective, "reduce", 4)
_FACTORIES[DDP_STEP] = _ddp_step
_FACTORIES[ADD_PROCESS_SET] = _add_process_set

COMPARED_CALLS = list(_COMPARED)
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
    """Returns the descriptors, sockets, threads and resident memory of this process."""
    targets = []
    for descriptor in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):  # the listing's own descriptor is closed
            targets.append(os.readlink(descriptor))
    process = psutil.Process()
    return {
        "descriptors": len(targets),
        "sockets": sum(target.startswith("socket:") for target in targets),
        "threads": process.num_threads(),
        "KB": process.memory_info().rss / 1e3,
    }
