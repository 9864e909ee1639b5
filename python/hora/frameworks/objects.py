"""Collectives on Python objects and integers, for every framework.

``hora.torch.objects`` adds PyTorch tensors to the data that can be sent without pickle.
"""

from __future__ import annotations

import gc
import os
import pickle
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from hora import _core, runtime
from hora.config.env_vars import get_value
from hora.core import numpy_ops, plain_data
from hora.core.ops import ReduceOp
from hora.errors import UsageError
from hora.process_sets import ProcessSet, global_process_set, rank_in_set

_OK = b"+"
_FAILED = b"-"


def broadcast_object(
    obj: Any = None,
    root_rank: int = 0,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
    *,
    allow_pickle: bool | None = None,
) -> Any:
    """Returns the root's object on every rank. See ``hora.torch.broadcast_object``."""
    pack, unpack = _serializers(allow_pickle)
    payload = broadcast_bytes(lambda: pack(obj), root_rank, name, process_set)
    return obj if runtime.rank() == root_rank else unpack(payload)


def allgather_object(
    obj: Any,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
    *,
    allow_pickle: bool | None = None,
) -> list[Any]:
    """Returns the objects of all ranks, in rank order. See ``hora.torch.allgather_object``."""
    return allgather_serialized(obj, *_serializers(allow_pickle), name, process_set)


def allgather_serialized(
    obj: Any,
    pack: Callable[[Any], bytes],
    unpack: Callable[[bytes], Any],
    name: str | None,
    process_set: ProcessSet,
) -> list[Any]:
    """Gathers objects with the given serializer. If ``pack`` raises, every rank raises."""
    try:
        payload = _OK + pack(obj)
    except Exception as error:  # report any failure, or the other ranks would hang
        payload = _FAILED + f"{type(error).__name__}: {error}".encode()
    options = _core.Options(_core.ALLGATHER, process_set=process_set)
    parts = numpy_ops.allgather_bytes(payload, name, options)
    failed = [
        f"rank {rank} ({part[1:].decode(errors='replace')})"
        for rank, part in zip(process_set.ranks, parts, strict=True)
        if part[:1] == _FAILED
    ]
    if failed:
        raise UsageError(f"cannot serialize the object of {', '.join(failed)}")
    rank_index, _ = rank_in_set(process_set)
    with paused_gc():
        return [obj if i == rank_index else unpack(part[1:]) for i, part in enumerate(parts)]


@contextmanager
def paused_gc() -> Iterator[None]:
    """Pauses the garbage collector, which takes most of the time of unpickling many containers."""
    if not gc.isenabled():
        yield
        return
    gc.disable()
    try:
        yield
    finally:
        gc.enable()


def broadcast_bytes(
    make: Callable[[], bytes],
    root_rank: int,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
) -> bytes:
    """Calls ``make`` on the root and returns its bytes on every rank.

    If ``make`` raises, every rank raises a ``UsageError`` that quotes the error.
    """
    import numpy

    failure: Exception | None = None
    payload = b""
    if runtime.rank() == root_rank:
        try:
            payload = _OK + make()
        except Exception as error:  # report any failure, or the other ranks would hang
            failure = error
            payload = _FAILED + f"{type(error).__name__}: {error}".encode()
    options = _core.Options(_core.BROADCAST, root_rank=root_rank, process_set=process_set)
    length = numpy.array(len(payload), numpy.int64)
    numpy_ops.run("broadcast", f"{name}.length" if name else None, length, length, options)
    buffer = numpy.frombuffer(bytearray(payload or int(length)), numpy.uint8)
    numpy_ops.run("broadcast", name, buffer, buffer, options)
    if failure is not None:
        if isinstance(failure, UsageError):
            raise failure
        raise UsageError(
            f"this rank cannot serialize the broadcast data: {type(failure).__name__}: {failure}"
        ) from failure
    content = buffer.tobytes()
    if content[:1] == _FAILED:
        reason = content[1:].decode(errors="replace")
        raise UsageError(f"rank {root_rank} cannot serialize the broadcast data: {reason}")
    return content[1:]


def allreduce_max(
    numbers: Sequence[int], name: str, process_set: ProcessSet = global_process_set
) -> list[int]:
    """Returns the elementwise maximum of 64-bit integers over the ranks that have not joined."""
    import numpy

    values = numpy.array(numbers, numpy.int64)
    options = _core.Options(_core.ALLREDUCE, reduce_op=ReduceOp.MAX, process_set=process_set)
    numpy_ops.run("allreduce", name, values, values, options)
    return list(map(int, values))


def may_pickle(allowed: bool | None) -> bool:
    """Returns ``allowed``, or the setting of ``HORA_NO_PICKLE`` if it is None."""
    return get_value("HORA_NO_PICKLE", os.environ) == "0" if allowed is None else allowed


def _serializers(allowed: bool | None) -> tuple[Callable[[Any], bytes], Callable[[bytes], Any]]:
    if may_pickle(allowed):
        return _pickle, pickle.loads

    def pack(obj: Any) -> bytes:
        if allowed is None:  # The caller expects pickle, so no type may change silently.
            plain_data.check_types(obj, "the object")
        return plain_data.encode(obj, "the object")

    return pack, plain_data.decode


def _pickle(obj: Any) -> bytes:
    try:
        from hora._internal.pickling import dumps
    except ImportError:
        return pickle.dumps(obj, protocol=pickle.HIGHEST_PROTOCOL)
    return dumps(obj)
