"""The collective calls that are timed. Each factory runs on a rank and checks the call's result.

``nbytes`` is the size of a rank's input or output, whichever is larger, as in nccl-tests.
The inputs are those of values.py.
"""

from __future__ import annotations

import time
from functools import partial

import torch
import torch.distributed as dist

from benchmarks.goals import peers, values, worker
from benchmarks.goals.process_groups import process_group
from benchmarks.goals.worker import Call, InPlaceCall


def input_of(rank: int, count: int) -> torch.Tensor:
    """Returns the known input of a rank."""
    return torch.from_numpy(values.input_of(rank, count))


def expected_output(op: str, count: int) -> torch.Tensor:
    """Returns this rank's result of a collective on known inputs of ``count`` elements."""
    if op in ("allreduce", "reduce", "reducescatter"):
        parts = [torch.from_numpy(values.sum_of_inputs(worker.size, count))]
    else:
        senders = 1 if op in ("broadcast", "scatter") else worker.size
        parts = [input_of(rank, count) for rank in range(senders)]
    if op in ("alltoall", "reducescatter", "scatter"):
        parts = [each.chunk(worker.size)[worker.rank] for each in parts]
    return torch.cat(parts)


def check(op: str, source: torch.Tensor, output: torch.Tensor) -> None:
    """Raises unless ``output`` is the result of ``op`` on known inputs. The root is rank 0."""
    if worker.rank != 0 and op in ("gather", "reduce"):
        return
    if not values.are_close(output.numpy(), expected_output(op, source.numel()).numpy()):
        raise AssertionError(f"{op} of {source.nbytes} bytes returned a wrong result")


def checked(op: str, call: Call, source: torch.Tensor, output: torch.Tensor) -> Call | InPlaceCall:
    """Runs ``call`` on known inputs, and returns it if its result or ``output`` is right."""
    reset = partial(source.copy_, input_of(worker.rank, source.numel()))
    reset()
    result = call()
    check(op, source, result if isinstance(result, torch.Tensor) else output)
    return InPlaceCall(call, reset) if op in ("allreduce", "reduce") else call


def buffers(op: str, nbytes: int) -> tuple[torch.Tensor, torch.Tensor]:
    """Returns a float32 input and output, which are one tensor if ``op`` works in place."""
    if op in ("allreduce", "broadcast", "reduce"):
        tensor = torch.zeros(nbytes // 4)
        return tensor, tensor
    part = max(1, nbytes // 4 // worker.size)
    source = torch.zeros(part if op in ("allgather", "gather") else part * worker.size)
    return source, torch.zeros(part if op in ("reducescatter", "scatter") else part * worker.size)


def hvd_collective(op: str, nbytes: int) -> Call | InPlaceCall:
    """Returns a blocking call of hora or Horovod, whichever the rank has initialized."""
    source, output = buffers(op, nbytes)
    return checked(op, hvd_call(op, source), source, output)


def hvd_call(op: str, source: torch.Tensor) -> Call:
    """Returns a call of Horovod's API, which returns its result. The root is rank 0."""
    hvd = worker.hvd
    return {
        "allreduce": lambda: hvd.allreduce_(source, op=hvd.Sum),
        "allgather": lambda: hvd.allgather(source),
        "broadcast": lambda: hvd.broadcast_(source, 0),
        "reducescatter": lambda: hvd.reducescatter(source, op=hvd.Sum),
        "alltoall": lambda: hvd.alltoall(source),
    }[op]


def deepspeed_allreduce(nbytes: int) -> Call | InPlaceCall:
    allreduce = peers.deepspeed_allreduce()
    tensor = torch.empty(nbytes // 4)
    return checked("allreduce", lambda: allreduce(tensor), tensor, tensor)


def mpi_collective(op: str, nbytes: int) -> Call | InPlaceCall:
    from mpi4py.MPI import COMM_WORLD, IN_PLACE

    source, output = buffers(op, nbytes)
    send = source.numpy()
    receive = output.numpy()
    call = {
        "allreduce": lambda: COMM_WORLD.Allreduce(IN_PLACE, receive),
        "allgather": lambda: COMM_WORLD.Allgather(send, receive),
        "broadcast": lambda: COMM_WORLD.Bcast(receive, 0),
        "reducescatter": lambda: COMM_WORLD.Reduce_scatter_block(send, receive),
        "alltoall": lambda: COMM_WORLD.Alltoall(send, receive),
    }[op]
    return checked(op, call, source, output)


# Each function of torch.distributed that is measured, and its operation.
DIST_FUNCTIONS = {
    "all_reduce": "allreduce",
    "broadcast": "broadcast",
    "all_gather": "allgather",
    "all_gather_single": "allgather",
    "reduce_scatter": "reducescatter",
    "reduce_scatter_single": "reducescatter",
    "all_to_all_single": "alltoall",
    **{name: name for name in ("reduce", "gather", "scatter", "barrier")},
}


def dist_collective(backend: str, function: str, nbytes: int) -> Call | InPlaceCall:
    """Returns a blocking ``torch.distributed`` call."""
    op = DIST_FUNCTIONS[function]
    group = process_group(backend)
    source, output = buffers(op, nbytes)
    call = dist_call(function, source, output, group)
    return _checked_barrier(call) if op == "barrier" else checked(op, call, source, output)


def new_group_seconds(count: int) -> float:
    """Returns the mean time to create a group of all ranks with the backend "gloo"."""
    dist.barrier(process_group("gloo"))
    start = time.perf_counter()
    groups = [dist.new_group() for _ in range(count)]
    seconds = (time.perf_counter() - start) / count
    dist.barrier()
    for group in groups:
        dist.destroy_process_group(group)
    return seconds


def _checked_barrier(barrier: Call) -> Call:
    """Returns ``barrier`` if it waits for a late rank. The ranks share one clock."""
    time.sleep(0.01 * worker.rank)
    entered = time.monotonic_ns()
    barrier()
    if time.monotonic_ns() < worker.hvd.allreduce(torch.tensor(entered), op=worker.hvd.Max).item():
        raise AssertionError("barrier returned before all ranks had entered it")
    return barrier


def dist_call(
    function: str,
    source: torch.Tensor,
    output: torch.Tensor,
    group: dist.ProcessGroup | None,
) -> Call:
    """Returns a call of ``function`` on the given buffers. The root is rank 0."""
    sources = list(source.chunk(worker.size))
    outputs = list(output.chunk(worker.size))
    total = dist.ReduceOp.SUM
    is_root = worker.rank == 0
    return {
        "all_reduce": lambda: dist.all_reduce(source, total, group),
        "broadcast": lambda: dist.broadcast(source, 0, group),
        "all_gather": lambda: dist.all_gather(outputs, source, group),
        "all_gather_single": lambda: dist.all_gather_single(output, source, group),
        "reduce_scatter": lambda: dist.reduce_scatter(output, sources, total, group),
        "reduce_scatter_single": lambda: dist.reduce_scatter_single(output, source, total, group),
        "all_to_all_single": lambda: dist.all_to_all_single(output, source, None, None, group),
        "reduce": lambda: dist.reduce(source, 0, total, group),
        "gather": lambda: dist.gather(source, outputs if is_root else None, 0, group),
        "scatter": lambda: dist.scatter(output, sources if is_root else None, 0, group),
        "barrier": lambda: dist.barrier(group),
    }[function]
