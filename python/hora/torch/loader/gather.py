"""``gather`` of a wrapped loader: which fields it accepts, and its messages."""

from __future__ import annotations

import zlib
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy
import torch
from torch.compiler import is_dynamo_compiling

from hora._internal.script_warnings import warn
from hora.errors import ErrorReason, MismatchError, UsageError
from hora.process_sets import rank_in_set
from hora.torch.operations.autograd import needs_grad
from hora.torch.operations.gather_scatter import allgather
from hora.torch.parts.containers import is_namedtuple, items_of, path_text, with_items
from hora.torch.parts.results import BatchResults
from hora.torch.parts.rows import GatheredObjects, GatheredRows, gather_rows
from hora.torch_patches.dynamo import never_compile

_ARRAYS = torch.Tensor, numpy.ndarray
_OBJECTS = list, tuple, numpy.ndarray, numpy.generic  # the fields that are serialized


class _Layout(NamedTuple):
    """What must be equal in a field on all ranks."""

    text: str
    dimensions: int | None = None  # those of a tensor


def gather(batch: BatchResults, arguments: Sequence[Any]) -> list[Any]:
    """Returns the rows of all ranks for each argument. Collective."""
    may_trace = batch.part.is_equal and batch.attach is None  # a graph needs equal parts
    if may_trace and is_dynamo_compiling() and all(isinstance(x, torch.Tensor) for x in arguments):
        own = [_own_rows(batch, each) for each in arguments]
        return [allgather(each, batch.operation, batch.process_set) for each in own]
    return _gather(batch, arguments)


@never_compile
def _gather(batch: BatchResults, arguments: Sequence[Any]) -> list[Any]:
    names = ["rows"] if len(arguments) == 1 else [f"fields[{i}]" for i in range(len(arguments))]
    fields = dict(field for each in zip(names, arguments, strict=True) for field in _flatten(*each))
    layout = {name: _describe(each) for name, each in fields.items()}
    tensors = {name: each for name, each in fields.items() if isinstance(each, torch.Tensor)}
    objects = {
        name: each if isinstance(each, (list, tuple)) else numpy.atleast_1d(each)
        for name, each in fields.items()
        if not (name in tensors or _has_fields(each))
    }
    lists = [
        GatheredObjects(batch, x, with_grad=batch.attach is not None) for x in objects.values()
    ]
    try:
        rows = gather_rows(
            batch,
            [_own_rows(batch, each) for each in tensors.values()],
            lists,
            zlib.crc32(repr([(name, each.text) for name, each in layout.items()]).encode()),
            [] if batch.attach is None else list(map(needs_grad, tensors.values())),
        )
    except MismatchError as error:
        raise _explained(error, batch, layout) from None
    gathered: dict[str, Any] = {}
    for (name, tensor), each in zip(tensors.items(), rows, strict=True):
        gathered[name] = _with_gradient(batch, each, tensor) if each.has_grad else each.whole
    for (name, own), parts in zip(objects.items(), lists, strict=True):
        gathered[name] = _concatenated(batch, name, own, parts)
    return [_unflatten(*each, gathered) for each in zip(names, arguments, strict=True)]


def _has_fields(value: Any) -> bool:
    return isinstance(value, Mapping) or is_namedtuple(value)


def _named_fields(name: str, container: Any) -> list[tuple[str, Any]]:
    return [(path_text(name, (step,)), each) for step, each in items_of(container)]


def _flatten(name: str, value: Any) -> list[tuple[str, Any]]:
    """Returns the field and those inside it, with the names by which messages refer to them."""
    if isinstance(value, torch.Tensor):
        return [(name, value)]
    if not isinstance(value, (Mapping, *_OBJECTS)):
        raise UsageError(
            f"gather: {name} has the type {type(value).__name__}. Pass a tensor, an array or a "
            "list with the results for this rank's samples, or a dict or namedtuple of those. For "
            "a single number, use loader.sum or loader.mean"
        )
    inner = dict(_named_fields(name, value)) if _has_fields(value) else {}
    # The order of a dict may differ between the ranks.
    return [(name, value), *(x for each in sorted(inner) for x in _flatten(each, inner[each]))]


def _unflatten(name: str, value: Any, gathered: Mapping[str, Any]) -> Any:
    if name in gathered:
        return gathered[name]
    values = [_unflatten(*each, gathered) for each in _named_fields(name, value)]
    if isinstance(value, Mapping):
        return dict(zip(value, values, strict=True))
    return with_items(value, values)


def _own_rows(batch: BatchResults, tensor: torch.Tensor) -> torch.Tensor:
    rows = tensor.detach() if tensor.ndim else tensor.detach()[None]
    return rows if batch.part.size else rows[:0]


def _with_gradient(batch: BatchResults, rows: GatheredRows, own: torch.Tensor) -> torch.Tensor:
    assert batch.attach is not None
    (rank, _), own_shape = rank_in_set(batch.process_set), own.shape
    first, count = sum(rows.counts[:rank]), rows.counts[rank]

    def select(gradients: list[torch.Tensor]) -> list[torch.Tensor]:
        return [gradients[0].narrow(0, first, count).reshape(own_shape)]

    # Each field has its own node, so that the script can make a backward pass for each.
    return batch.attach([rows.whole], [own] if own.requires_grad else [], select)[0]


def _concatenated(batch: BatchResults, name: str, own: Any, gathered: GatheredObjects) -> Any:
    if isinstance(own, numpy.ndarray):
        return numpy.concatenate(gathered.parts(batch.attach))
    if _are_fields(own, max(batch.part.size, 1)):
        kind = "tuple" if isinstance(own, tuple) else "list"
        warn(
            f"gather: {name} is a {kind} of {len(own)} fields, but a {kind} counts as one "
            "item per row, so the result has each rank's fields one after another. Pass the "
            "fields as separate arguments, as in loader.gather(scores, labels)",
            RuntimeWarning,
        )
    return [row for part in gathered.parts(batch.attach) for row in part]


def _describe(field: Any) -> _Layout:
    if isinstance(field, torch.Tensor):
        rows = f"{field.dtype} rows of shape {list(field.shape[1:])} on {field.device.type}"
        return _Layout(rows, max(field.ndim, 1))
    if _has_fields(field):
        return _Layout(f"the keys {', '.join(sorted(repr(x.key) for x, _ in items_of(field)))}")
    return _Layout("a list or an array of rows")


def _explained(
    error: MismatchError, batch: BatchResults, layout: dict[str, _Layout]
) -> MismatchError:
    """Returns an error that describes the script's fields instead of the tensors that were sent."""
    own: dict[str, Any] = {name: list(each) for name, each in layout.items()}  # needs no pickle
    difference = batch.first_difference(own)
    if difference is None:
        return error
    ranks, first, other = difference
    name = next(each for each in first | other if first.get(each) != other.get(each))
    one, another = (_Layout(*each.get(name, ["no value"])) for each in (first, other))
    reason = error.reason
    if one.dimensions is None or another.dimensions is None:
        reason, remedy = ErrorReason.TENSOR_COUNT_MISMATCH, "Pass the same fields on all ranks"
    elif one.dimensions != another.dimensions:
        remedy = (
            "The numbers of dimensions differ. squeeze() also removes the first dimension of a "
            "part with one sample, so name the dimensions to remove, as in squeeze(-1)"
        )
    elif batch.attach is None:
        remedy = f"If each rank pads its own part, gather {name}.tolist() instead"
    else:
        remedy = (
            f"If each rank pads its own part, gather list({name}) instead, or pass the loss and "
            "its number of terms to loader.mean"
        )
    second = another.text
    second = second.removeprefix("the keys ") if one.text.startswith("the keys ") else second
    return MismatchError(
        f"gather: {name} has {one.text} on rank {ranks[0]}, but {second} on rank {ranks[1]}. "
        f"{remedy}",
        reason=reason,
        ranks=ranks,
    )


def _are_fields(rows: Sequence[Any], size: int) -> bool:
    """Returns whether each item has one row per sample, and the items are evidently not samples."""
    arrays = [item for item in rows if isinstance(item, _ARRAYS) and item.ndim]
    lists = [item for item in rows if isinstance(item, (list, tuple))]
    if len(rows) < 2 or not arrays or [len(item) for item in arrays + lists] != [size] * len(rows):
        return False
    if lists or len({(each.dtype, each.ndim) for each in arrays}) > 1:
        return True
    has_one_shape = len({each.shape for each in arrays}) == 1  # as the boxes of a detector have
    return len(rows) != size and (isinstance(rows, tuple) or not has_one_shape)
