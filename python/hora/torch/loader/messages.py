"""The messages of a wrapped loader, each of which is one asynchronous allgather."""

from __future__ import annotations

import io
import operator
import pickle
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy
import torch

from hora import _core
from hora.core import numpy_ops, plain_data
from hora.frameworks.objects import may_pickle
from hora.process_sets import ProcessSet


class Exchange:
    """An allgather in flight, which the constructor starts. Collective."""

    def __init__(self, name: str, value: object, process_set: ProcessSet) -> None:
        """A rank that has nothing to send passes None."""
        payload = b"" if value is None else serialize(value)
        self._sources = [numpy.frombuffer(bytearray(payload), numpy.uint8)]
        options = _core.Options(_core.ALLGATHER, process_set=process_set)
        self._handle = numpy_ops.submit("allgather", name, options, self._sources, will_wait=False)

    def wait(self) -> list[Any]:
        """Returns the values other than None, in rank order."""
        ((content, lengths),) = numpy_ops.wait_gathered(self._handle, self._sources)
        stream = io.BytesIO(content)
        return [_deserialize(stream.read(length)) for length in lengths if length]


class _KeyPickler(pickle.Pickler):
    """Stores the values of a tensor, and not the whole order of which it may be a view."""

    def reducer_override(self, value: Any) -> Any:
        if isinstance(value, torch.Tensor):
            return _tensor, (value.tolist(), value.dtype)
        return NotImplemented


def _tensor(values: Any, dtype: torch.dtype) -> torch.Tensor:
    return torch.tensor(values, dtype=dtype, device="cpu")


@dataclass(frozen=True)
class _Scalars:
    """A list of NumPy integers or of scalar tensors, which is pickled as one array."""

    restore: Callable[[list[Any], Any], list[Any]]
    values: list[Any]
    dtype: str | torch.dtype

    def __reduce__(self) -> tuple[Any, ...]:
        return self.restore, (self.values, self.dtype)


def _numpy_scalars(values: list[int], dtype: str) -> list[Any]:
    return list(numpy.array(values, dtype))


def _tensor_scalars(values: list[Any], dtype: torch.dtype) -> list[Any]:
    return list(_tensor(values, dtype).unbind())


def pack(batch: Any) -> Any:
    """Returns a value that serializes faster than ``batch``, and deserializes to the same.

    Pickling a NumPy integer or a tensor takes about a hundred times as long as pickling an int.
    """
    kinds = set(map(type, batch)) if isinstance(batch, list) else set()
    if len(kinds) != 1:
        return batch
    first = batch[0]
    if isinstance(first, numpy.integer):
        scalars = _Scalars(_numpy_scalars, list(map(int, batch)), first.dtype.name)
    elif kinds == {torch.Tensor} and {(x.dtype, x.ndim) for x in batch} == {(first.dtype, 0)}:
        scalars = _Scalars(_tensor_scalars, list(map(torch.Tensor.item, batch)), first.dtype)
    else:
        return batch
    return scalars if may_pickle(None) else scalars.values


def serialize(value: object) -> bytes:
    """Returns equal bytes for equal values. Without pickle, arrays become lists."""
    if not may_pickle(None):
        return plain_data.encode(value, "wrap_loader: a batch of the sampler", _describe_array)
    stream = io.BytesIO()
    pickler = _KeyPickler(stream, protocol=4)
    pickler.fast = True  # the memo would make the bytes depend on the identity of strings
    pickler.dump(value)
    return stream.getvalue()


def _describe_array(value: Any, _path: str) -> list[Any] | None:
    return [value.tolist()] if hasattr(value, "tolist") else None


def _deserialize(payload: bytes) -> Any:
    if may_pickle(None):
        return pickle.loads(payload)
    return plain_data.decode(payload, operator.itemgetter(0))
