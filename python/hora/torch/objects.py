"""Collectives on Python objects and numbers."""

from __future__ import annotations

import os
import pickle
from collections.abc import Callable
from functools import partial
from typing import Any

import torch

from hora import runtime
from hora.config.env_vars import get_value
from hora.errors import UsageError
from hora.process_sets import ProcessSet, global_process_set, rank_in_set
from hora.torch.operations.allreduces import allreduce
from hora.torch.operations.broadcasts import broadcast_, broadcast_async_
from hora.torch.operations.handle import wait_all
from hora.torch.operations.submission import start_gathering
from hora.torch.operations.tensors import dense
from hora.torch.operations.validation import ALLGATHER, Options
from hora.torch.serialization import check_plain_types, decode, encode, fill

__all__ = [
    "allgather_object",
    "broadcast_bytes",
    "broadcast_object",
    "broadcast_plain",
    "mean_over_ranks",
    "metric_average",
]

_OK, _FAILED = b"+", b"-"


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
    key, but pass ``allow_pickle=False`` if the object itself may contain untrusted data.

    Args:
        obj: The object to send. Ignored on all ranks but the root.
        root_rank: The sender's global rank.
        name: Identifies this call across ranks. By default, calls are matched by their order.
        process_set: The ranks that take part.
        allow_pickle: Must be equal on all ranks. Defaults to True unless ``HORA_NO_PICKLE=1``. If
            False, only None, numbers, strings, lists, tuples, dicts and tensors are accepted, and
            CUDA tensors arrive on the receiver's current GPU instead of the GPU with the same
            index.

    Raises:
        UsageError: The object cannot be serialized. Raised on every rank.
    """
    if not _may_pickle(allow_pickle):
        make = partial(_check_implicit_plain, obj, allow_pickle)
        return broadcast_plain(make, root_rank, "the object", name, process_set)
    payload = broadcast_bytes(lambda: _pickle(obj), root_rank, name, process_set)
    return obj if runtime.rank() == root_rank else pickle.loads(payload)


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
    use_pickle = _may_pickle(allow_pickle)
    try:
        payload = _OK + (
            _pickle(obj) if use_pickle else _pack_plain(_check_implicit_plain(obj, allow_pickle))
        )
    except Exception as error:  # report any failure, or the other ranks would hang
        payload = _FAILED + f"{type(error).__name__}: {error}".encode()
    parts = _allgather_bytes(payload, name, process_set)
    failed = [
        f"rank {rank} ({part[1:].decode(errors='replace')})"
        for rank, part in zip(process_set.ranks, parts, strict=True)
        if part[:1] == _FAILED
    ]
    if failed:
        raise UsageError(f"cannot serialize the object of {', '.join(failed)}")
    rank_index, _ = rank_in_set(process_set)
    read: Callable[[bytes], Any] = pickle.loads if use_pickle else _unpack_plain
    return [obj if index == rank_index else read(part[1:]) for index, part in enumerate(parts)]


def broadcast_bytes(
    make: Callable[[], bytes],
    root_rank: int,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
) -> bytes:
    """Calls ``make`` on the root and returns its bytes on every rank.

    If ``make`` raises, every rank raises a ``UsageError`` that quotes the error.
    """
    failure: Exception | None = None
    payload = b""
    if runtime.rank() == root_rank:
        try:
            payload = _OK + make()
        except Exception as error:  # report any failure, or the other ranks would hang
            failure = error
            payload = _FAILED + f"{type(error).__name__}: {error}".encode()
    length = torch.tensor(len(payload), dtype=torch.int64, device="cpu")
    broadcast_(length, root_rank, None if name is None else f"{name}.length", process_set)
    buffer = torch.empty(int(length), dtype=torch.uint8, device="cpu")
    if payload:
        buffer.copy_(_as_tensor(payload))
    broadcast_(buffer, root_rank, name, process_set)
    if failure is not None:
        if isinstance(failure, UsageError):
            raise failure
        raise UsageError(
            f"this rank cannot serialize the broadcast data: {type(failure).__name__}: {failure}"
        ) from failure
    content = buffer.numpy().tobytes()
    if content[:1] == _FAILED:
        reason = content[1:].decode(errors="replace")
        raise UsageError(f"rank {root_rank} cannot serialize the broadcast data: {reason}")
    return content[1:]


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
    tensors = (
        [dense(tensor).cpu() for tensor in sources] if is_root else [s.allocate() for s in specs]
    )
    wait_all(
        [
            broadcast_async_(
                tensor, root_rank, None if name is None else f"{name}.{index}", process_set
            )
            for index, tensor in enumerate(tensors)
        ]
    )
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


def _may_pickle(allowed: bool | None) -> bool:
    return get_value("HORA_NO_PICKLE", os.environ) == "0" if allowed is None else allowed


def _check_implicit_plain(obj: Any, allowed: bool | None) -> Any:
    """Rejects types that serialization would change, unless the caller disabled pickle itself."""
    return check_plain_types(obj) if allowed is None else obj


def _pickle(obj: Any) -> bytes:
    try:
        from hora._internal.pickling import dumps
    except ImportError:
        return pickle.dumps(obj, protocol=pickle.HIGHEST_PROTOCOL)
    return dumps(obj)


def _pack_plain(obj: Any) -> bytes:
    """Serializes plain data as: the JSON length (8 bytes), the JSON, and the tensors' bytes."""
    text, tensors = encode(obj, "the object")
    memory = [_bytes_of(dense(tensor).cpu()) for tensor in tensors]
    return b"".join([len(text).to_bytes(8, "little"), text, *memory])


def _unpack_plain(packed: bytes) -> Any:
    length = int.from_bytes(packed[:8], "little")
    data, specs = decode(packed[8 : 8 + length])
    start = 8 + length
    tensors = []
    for spec in specs:
        tensor = spec.allocate()
        end = start + tensor.nbytes
        if tensor.nbytes:
            tensor.view(-1).view(torch.uint8).copy_(_as_tensor(packed[start:end]))
        tensors.append(tensor)
        start = end
    return fill(data, tensors)


def _bytes_of(tensor: torch.Tensor) -> bytes:
    if tensor.numel() == 0:
        return b""
    content: bytes = tensor.reshape(-1).view(torch.uint8).numpy().tobytes()
    return content


def _as_tensor(content: bytes) -> torch.Tensor:
    return torch.frombuffer(bytearray(content), dtype=torch.uint8)


def _allgather_bytes(payload: bytes, name: str | None, process_set: ProcessSet) -> list[bytes]:
    options = Options(ALLGATHER, process_set=process_set)
    (gathered,) = start_gathering(name, [_as_tensor(payload)], options, blocking=True).wait()
    content = gathered.tensor.numpy()
    parts, start = [], 0
    for length in gathered.rows:
        parts.append(content[start : start + length].tobytes())
        start += length
    return parts
