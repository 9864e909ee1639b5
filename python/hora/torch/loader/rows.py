"""The rows of the whole batch, given those of each rank's part."""

from __future__ import annotations

import copy
import math
import zlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy
import torch
from torch.compiler import is_dynamo_compiling

from hora._internal.script_warnings import warn
from hora.errors import ErrorReason, MismatchError, UsageError
from hora.process_sets import rank_in_set
from hora.torch.loader.gradients import attach_gradient
from hora.torch.loader.results import BatchResults
from hora.torch.objects import allgather_object
from hora.torch.operations.autograd import needs_grad
from hora.torch.operations.gather_scatter import allgather
from hora.torch.operations.submission import GatherResult, start_gathering
from hora.torch.operations.validation import ALLGATHER, Options
from hora.torch_patches.dynamo import never_compile

_ARRAYS = torch.Tensor, numpy.ndarray
_OBJECTS = list, tuple, numpy.ndarray, numpy.generic  # the fields that are serialized


def gather(batch: BatchResults, arguments: Sequence[Any]) -> list[Any]:
    """Returns the rows of all ranks for each argument. Collective."""
    may_trace = batch.is_equal and batch.check_weights is None  # a graph needs equal parts
    if may_trace and is_dynamo_compiling() and all(isinstance(x, torch.Tensor) for x in arguments):
        own = [_own_rows(batch, each) for each in arguments]
        return [allgather(each, batch.operation, batch.process_set) for each in own]
    return _gather(batch, arguments)


@never_compile
def _gather(batch: BatchResults, arguments: Sequence[Any]) -> list[Any]:
    names = ["rows"] if len(arguments) == 1 else [f"fields[{i}]" for i in range(len(arguments))]
    fields = dict(field for each in zip(names, arguments, strict=True) for field in _flatten(*each))
    tensors = {name: each for name, each in fields.items() if isinstance(each, torch.Tensor)}
    others = {name: each for name, each in fields.items() if isinstance(each, _OBJECTS)}
    layout = {name: _describe(each) for name, each in fields.items()}
    gathered: dict[str, Any] = {}
    try:
        if len(others) < len(fields):
            gathered |= _gather_tensors(batch, tensors, layout)
        if others:
            gathered |= _gather_objects(batch, others)
    except MismatchError as error:
        raise _explained(error, batch, layout) from None
    return [_unflatten(*each, gathered) for each in zip(names, arguments, strict=True)]


def _flatten(name: str, value: Any) -> Iterator[tuple[str, Any]]:
    """Yields the field and those inside it, with the names by which messages refer to them."""
    if not isinstance(value, (torch.Tensor, Mapping, *_OBJECTS)):
        raise UsageError(
            f"gather: {name} is a {type(value).__name__}. Pass a tensor, an array or a list with "
            "the results for this rank's samples, or a dict of those. For a single number, use "
            "loader.sum or loader.mean"
        )
    yield name, value
    if isinstance(value, Mapping):
        for key in sorted(value, key=repr):  # the order of a dict may differ between the ranks
            yield from _flatten(f"{name}[{key!r}]", value[key])


def _unflatten(name: str, value: Any, gathered: Mapping[str, Any]) -> Any:
    if isinstance(value, Mapping):
        return {key: _unflatten(f"{name}[{key!r}]", value[key], gathered) for key in value}
    return gathered[name]


def _own_rows(batch: BatchResults, tensor: torch.Tensor) -> torch.Tensor:
    rows = tensor.detach() if tensor.ndim else tensor.detach()[None]
    return rows if batch.size else rows[:0]


def _describe(field: Any) -> str:
    """Returns what must be equal on all ranks."""
    if isinstance(field, torch.Tensor):
        return f"{field.dtype} rows of shape {list(field.shape[1:])} on {field.device.type}"
    if isinstance(field, Mapping):
        return f"the keys {', '.join(sorted(map(repr, field)))}"
    return "a list or an array of rows"


def _explained(error: MismatchError, batch: BatchResults, layout: dict[str, str]) -> MismatchError:
    """Returns an error that describes the script's fields instead of the tensors that were sent."""
    if (difference := batch.first_difference(layout)) is None:
        return error
    ranks, first, other = difference
    name = next(each for each in first | other if first.get(each) != other.get(each))
    one, another = first.get(name, "no value"), other.get(name, "no value")
    reason, remedy = ErrorReason.TENSOR_COUNT_MISMATCH, "Pass the same fields on all ranks"
    if " rows of shape " in one and " rows of shape " in another:
        reason = error.reason
        rows = f"{name}.tolist()" if batch.check_weights is None else f"list({name})"
        remedy = f"If each rank pads its own part, gather {rows} instead"
        if batch.check_weights is not None:
            remedy += ", or pass the loss and its number of terms to loader.mean"
    another = another.removeprefix("the keys ") if one.startswith("the keys ") else another
    return MismatchError(
        f"gather: {name} has {one} on rank {ranks[0]}, but {another} on rank {ranks[1]}. {remedy}",
        reason=reason,
        ranks=ranks,
    )


# --- tensors -------------------------------------------------------------------------------------


def _gather_tensors(
    batch: BatchResults, tensors: Mapping[str, torch.Tensor], layout: dict[str, str]
) -> dict[str, torch.Tensor]:
    """Gathers the tensors of each device in one operation, which also compares the ``layout``."""
    own = {name: _own_rows(batch, tensor) for name, tensor in tensors.items()}
    devices = dict.fromkeys(each.device for each in own.values()) or [torch.device("cpu")]
    digest = zlib.crc32(repr(layout).encode())
    options = Options(ALLGATHER, process_set=batch.process_set)
    started = []
    for index, device in enumerate(devices):
        names = [name for name in own if own[name].device == device]
        sent = [own[name] for name in names]
        if len({each.dtype for each in sent}) != 1:  # each dtype would take its own round trips
            sent = list(map(_as_bytes, sent))
        dtype = sent[0].dtype if sent else torch.uint8
        sent.append(torch.empty((0, digest), dtype=dtype, device=device))
        operation = f"{batch.operation}.{index}" if index else batch.operation
        started.append((names, start_gathering(operation, sent, options, blocking=True)))
    parts = {x: y for names, each in started for x, y in zip(names, each.wait(), strict=False)}
    return {name: _restore(batch, parts[name], tensor) for name, tensor in tensors.items()}


def _as_bytes(rows: torch.Tensor) -> torch.Tensor:
    flat = rows.new_empty(rows.numel())  # a view as bytes needs the stride 1
    flat.view(rows.shape).copy_(rows)
    return flat.view(torch.uint8).view(len(rows), math.prod(rows.shape[1:]) * rows.element_size())


def _restore(batch: BatchResults, gathered: GatherResult, own: torch.Tensor) -> torch.Tensor:
    """Returns the gathered rows with the dtype of ``own``, and with its gradient if requested."""
    whole = gathered.tensor
    shape = (len(whole), *own.shape[1:])
    if whole.dtype != own.dtype or whole.shape != shape:
        whole = whole.flatten().view(own.dtype).view(shape)
    if batch.check_weights is None or not needs_grad(own):
        return whole
    (rank, _), own_shape = rank_in_set(batch.process_set), own.shape
    first, count = sum(gathered.rows[:rank]), gathered.rows[rank]

    def select(gradients: list[torch.Tensor]) -> list[torch.Tensor]:
        return [gradients[0].narrow(0, first, count).reshape(own_shape)]

    # Each field has its own node, so that the script can make a backward pass for each.
    return attach_gradient(batch, [whole], [own], select)[0]


# --- lists and arrays ----------------------------------------------------------------------------


def _gather_objects(batch: BatchResults, fields: Mapping[str, Any]) -> dict[str, Any]:
    own = [x if isinstance(x, (list, tuple)) else numpy.atleast_1d(x) for x in fields.values()]
    sent = own if batch.size else [each[:0] for each in own]
    by_rank = allgather_object(sent, batch.operation, batch.process_set)
    gathered: dict[str, Any] = {}
    for name, rows, parts in zip(fields, own, zip(*by_rank, strict=True), strict=True):
        if isinstance(rows, numpy.ndarray):
            gathered[name] = numpy.concatenate(parts)
            continue
        if _are_fields(rows, max(batch.size, 1)):
            kind = "tuple" if isinstance(rows, tuple) else "list"
            warn(
                f"gather: {name} is a {kind} of {len(rows)} fields, but a {kind} counts as one "
                "item per row, so the result has each rank's fields one after another. Pass the "
                "fields as separate arguments, as in loader.gather(scores, labels)",
                RuntimeWarning,
            )
        whole = [row for part in parts for row in part]
        has_grad = batch.check_weights is not None and torch.is_grad_enabled()
        gathered[name] = _with_gradients(batch, whole, rows) if has_grad else whole
    return gathered


def _with_gradients(batch: BatchResults, whole: list[Any], own: Sequence[Any]) -> list[Any]:
    """Returns a copy of ``whole``, which contains the objects of ``own``, with their gradient."""
    sources = [each for each in _tensors_in(own, set()) if each.requires_grad]
    if not sources:
        return whole
    found = list(_tensors_in(whole, set()))
    results = [each for each in found if each.is_floating_point() or each.is_complex()]
    positions = {id(each): index for index, each in enumerate(results)}
    own_positions = [positions[id(each)] for each in sources] if batch.size else []
    outputs = attach_gradient(
        batch, results, sources, lambda gradients: [gradients[each] for each in own_positions]
    )
    replacements: dict[int, Any] = {id(each): each for each in found}
    return copy.deepcopy(whole, replacements | dict(zip(positions, outputs, strict=True)))


def _tensors_in(value: Any, seen: set[int]) -> Iterator[torch.Tensor]:
    """Yields each tensor in the containers and attributes of ``value`` once."""
    if isinstance(value, (str, int, float, type)) or id(value) in seen:
        return
    seen.add(id(value))
    if isinstance(value, torch.Tensor):
        yield value
        return
    items = value if isinstance(value, (list, tuple)) else ()
    items = tuple(value.values()) if isinstance(value, Mapping) else items
    for each in *items, *getattr(value, "__dict__", {}).values():
        yield from _tensors_in(each, seen)


def _are_fields(rows: Sequence[Any], size: int) -> bool:
    """Returns whether each item has one row per sample, and the items are evidently not samples."""
    arrays = [item for item in rows if isinstance(item, _ARRAYS) and item.ndim]
    lists = [item for item in rows if isinstance(item, (list, tuple))]
    if len(rows) < 2 or not arrays or [len(item) for item in arrays + lists] != [size] * len(rows):
        return False
    if lists or len({(each.dtype, each.ndim) for each in arrays}) > 1:
        return True
    return len(rows) != size and (isinstance(rows, tuple) or not _are_slices(arrays))


def _are_slices(arrays: Sequence[Any]) -> bool:
    """Returns whether the items are different views of one array, as a selection of its rows is."""
    if all(isinstance(each, numpy.ndarray) for each in arrays):
        return all(each.base is not None and each.base is arrays[0].base for each in arrays)
    storages = {each.untyped_storage().data_ptr() for each in arrays if not each.is_sparse}
    return len(storages) == 1 and len({each.storage_offset() for each in arrays}) > 1
