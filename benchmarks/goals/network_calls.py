"""The collectives that hora and its peers run on the networks. The functions run on the ranks.

This module does not import PyTorch, which would take long on the ranks of MPI.
"""

from __future__ import annotations

import time
from functools import partial

import numpy as np

from benchmarks.goals import values, worker
from benchmarks.goals.worker import Call

OPERATIONS = ("allreduce", "allgather", "reducescatter", "broadcast")

# Fills the input, runs the call, checks the output, and finishes the library's pending sends.
_steps: list[Call] = []


def _torch_call(op: str, source: np.ndarray, output: np.ndarray) -> Call:
    import torch

    from benchmarks.goals.collectives import dist_call

    names = {"allgather": "all_gather_single", "reducescatter": "reduce_scatter_single"}
    function = {"allreduce": "all_reduce", **names}.get(op, op)
    return dist_call(function, torch.from_numpy(source), torch.from_numpy(output), None)


def _horovod_call(op: str, source: np.ndarray, _: np.ndarray) -> Call:
    import torch

    from benchmarks.goals.collectives import hvd_call

    return hvd_call(op, torch.from_numpy(source))


def _mpi_call(op: str, source: np.ndarray, output: np.ndarray) -> Call:
    from mpi4py.MPI import COMM_WORLD, IN_PLACE

    return {
        "allreduce": partial(COMM_WORLD.Allreduce, IN_PLACE, output),
        "allgather": partial(COMM_WORLD.Allgather, source, output),
        "reducescatter": partial(COMM_WORLD.Reduce_scatter_block, source, output),
        "broadcast": partial(COMM_WORLD.Bcast, output, 0),
    }[op]


def _expected_output(op: str, count: int) -> np.ndarray:
    if op == "allgather":
        return np.concatenate([values.input_of(rank, count) for rank in range(worker.size)])
    if op == "broadcast":
        return values.input_of(0, count)
    total = values.sum_of_inputs(worker.size, count)
    return np.split(total, worker.size)[worker.rank] if op == "reducescatter" else total


def prepare(is_mpi: bool, op: str, nbytes: int) -> None:
    """Selects the call. ``nbytes`` is the size of the input or output, whichever is larger."""
    size = worker.size
    count = max(1, nbytes // 4)
    part = max(1, count // size)
    counts = {"allgather": (part, part * size), "reducescatter": (part * size, part)}.get(op)
    source = np.empty(counts[0] if counts else count, np.float32)
    output = np.empty(counts[1], np.float32) if counts else source

    make_call = _mpi_call if is_mpi else _horovod_call if worker.hvd else _torch_call
    call = make_call(op, source, output)
    returned = [None]

    def run() -> None:
        returned[0] = call()

    def check() -> None:
        result = output if returned[0] is None else returned[0].numpy()
        if not values.are_close(result, _expected_output(op, len(source))):
            raise AssertionError(f"{op} of {nbytes} bytes returned a wrong result")

    fill = partial(np.copyto, source, values.input_of(worker.rank, len(source)))
    _steps[:] = fill, run, check, worker.barrier if is_mpi else int


def fill() -> None:
    _steps[0]()


def run_at(start: float) -> tuple[float, float]:
    """Runs the call at ``start`` on the shared clock. Returns its real start and end."""
    time.sleep(max(0, start - time.monotonic()))
    start = time.monotonic()
    _steps[1]()
    end = time.monotonic()
    _steps[3]()
    return start, end


def check() -> None:
    _steps[2]()
