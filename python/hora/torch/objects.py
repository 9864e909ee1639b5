"""Collectives on Python objects and numbers."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import torch

from hora import runtime
from hora.core import plain_data
from hora.frameworks import objects
from hora.frameworks.objects import broadcast_bytes
from hora.process_sets import ProcessSet, global_process_set
from hora.torch.operations.allreduces import allreduce
from hora.torch.operations.broadcasts import broadcast_async_
from hora.torch.operations.handle import wait_all
from hora.torch.operations.tensors import dense
from hora.torch.serialization import (
    cuda_tensors_on_own_gpu,
    decode,
    encode,
    fill,
    from_bytes,
    to_bytes,
)

__all__ = [
    "allgather_object",
    "broadcast_bytes",
    "broadcast_object",
    "broadcast_plain",
    "mean_over_ranks",
    "metric_average",
]


def broadcast_object(
    obj: Any = None,
    root_rank: int = 0,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
    *,
    allow_pickle: bool | None = None,
) -> Any:
    """Returns the root's object on every rank. The root gets its own object back.

    The object is pickled, with cloudpickle if it is installed, so the script's functions and
    classes work too. Unpickling can run arbitrary code. The sender is authenticated with the job
    key, but pass ``allow_pickle=False`` if the object itself may contain untrusted data. CUDA
    tensors arrive on the receiver's current GPU. If the script has not selected one, they arrive on
    the GPU that it uses, by default ``device()``. Without a GPU, they arrive on the CPU.

    Args:
        obj: The object to send. Ignored on all ranks but the root.
        root_rank: The sender's global rank.
        name: Identifies this call across ranks. By default, calls are matched by their order.
        process_set: The ranks that take part.
        allow_pickle: Must be equal on all ranks. Defaults to True unless ``HORA_NO_PICKLE=1``. If
            False, only None, numbers, strings, lists, tuples, dicts and tensors are accepted.

    Raises:
        UsageError: The object cannot be serialized. Raised on every rank.
    """
    if not objects.may_pickle(allow_pickle):
        make = partial(_check_implicit_plain, obj, allow_pickle)
        return broadcast_plain(make, root_rank, "the object", name, process_set)
    with cuda_tensors_on_own_gpu():
        return objects.broadcast_object(obj, root_rank, name, process_set, allow_pickle=True)


def allgather_object(
    obj: Any,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
    *,
    allow_pickle: bool | None = None,
) -> list[Any]:
    """Returns a list of the objects of all ranks of the set, in rank order.

    This rank's entry is ``obj`` itself. See ``broadcast_object`` for serialization and
    ``allow_pickle``. If an object cannot be serialized, every rank raises a ``UsageError`` that
    names the ranks concerned.
    """
    if objects.may_pickle(allow_pickle):
        with cuda_tensors_on_own_gpu():
            return objects.allgather_object(obj, name, process_set, allow_pickle=True)

    def serialize(value: Any) -> bytes:
        return bytes(to_bytes(_check_implicit_plain(value, allow_pickle), "the object"))

    return objects.allgather_serialized(obj, serialize, from_bytes, name, process_set)


def broadcast_plain(
    make: Callable[[], Any],
    root_rank: int,
    what: str,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
) -> Any:
    """Calls ``make`` on the root and returns its result on every rank, without pickle.

    The result must be plain data (see ``serialization``), or every rank raises ``UsageError``.
    """
    sources: list[torch.Tensor] = []
    original: Any = None

    def packed() -> bytes:
        nonlocal original
        original = make()
        text, found = encode(original, what)
        sources.extend(found)
        return text

    text = broadcast_bytes(packed, root_rank, name, process_set)
    is_root = runtime.rank() == root_rank
    data, specs = decode(text)
    tensors = [dense(t).cpu() for t in sources] if is_root else [spec.allocate() for spec in specs]
    handles = [
        broadcast_async_(tensor, root_rank, f"{name}.{i}" if name else None, process_set)
        for i, tensor in enumerate(tensors)
    ]
    wait_all(handles)
    return original if is_root else fill(data, tensors)


def metric_average(
    value: float | torch.Tensor,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
) -> float:
    """Returns the mean over all ranks of a float or a one-element tensor."""
    if isinstance(value, torch.Tensor):
        value = value.detach()
    number = torch.tensor(float(value), dtype=torch.float64, device="cpu")
    return float(allreduce(number, name=name, process_set=process_set))


def mean_over_ranks(loss: Any, process_set: ProcessSet = global_process_set) -> Any:
    """Averages a loss over the ranks, keeping its type: tensor (detached), number or None."""
    if loss is None:
        return None
    if isinstance(loss, torch.Tensor):
        return allreduce(loss.detach(), process_set=process_set)
    return metric_average(loss, process_set=process_set)


def _check_implicit_plain(obj: Any, allowed: bool | None) -> Any:
    """Rejects types that serialization would change, unless the caller disabled pickle itself."""
    return plain_data.check_types(obj, "the object", (torch.Tensor,)) if allowed is None else obj
