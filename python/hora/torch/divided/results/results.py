"""The results of a divided call: what each rank sends, and how the parts are joined."""

from __future__ import annotations

import cmath
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import numpy
import torch
from torch.nn.utils.rnn import PackedSequence

from hora._internal.message_text import ranks_text
from hora.errors import UsageError
from hora.torch.divided.arguments.tensor_types import (
    channels_last_of,
    subclass_of,
    with_subclass_of,
)
from hora.torch.divided.balancing.division import Division
from hora.torch.divided.balancing.padding import Padding
from hora.torch.divided.checks.equal_values import late_checks
from hora.torch.divided.checks.fingerprints import fingerprints_of, text_digest
from hora.torch.divided.gradients.crossings import row_selector
from hora.torch.divided.history import History
from hora.torch.divided.leaves import ARRAYS, Samples, describe
from hora.torch.divided.options import Options, dim_of
from hora.torch.divided.unjoined import DECORATOR_REMEDY, Unconfirmed, Unjoined, message_of
from hora.torch.operations.autograd import needs_grad
from hora.torch.parts.containers import Path, path_text
from hora.torch.parts.results import Attach, BatchResults
from hora.torch.parts.rows import GatheredObjects, GatheredRows

_NUMBER_TOLERANCE = 1e-5  # relative; for the rounding of different processors
# The digest of rows has that of their shape below this number, and that of their type above it.
_TYPE_UNIT = 2.0**33
_TYPE_DIGESTS = 2**20 - 1  # float64 represents the sum exactly
_UNEQUAL_PIECES = 1.0  # in place of the digest of a shape, which is even

SHAPE_REMEDY = (
    "All parts must return the same dtype, and the same shape apart from the rows. Compute values "
    "for pairs of rows, such as similarities, after the call. If the function pads to the longest "
    "row of its part, pad to the length of the batch at that place, as with total_length in "
    "pad_packed_sequence. If no later layer, such as BatchNorm, reads the padding, it may instead "
    "return hvd.Samples(rows). squeeze() also removes the rows' dimension of a part with one row, "
    "so name the dimensions to remove, as in squeeze(-1)"
)


class Context(NamedTuple):
    """What the results of one call share."""

    options: Options
    division: Division
    padding: Padding
    batch: BatchResults
    # The results of batch_mean and batch_sum, each with its version_of at that time.
    totals: Sequence[tuple[Any, int | None]]
    history: History


class Received(NamedTuple):
    """What the ranks have sent for one result."""

    rows: GatheredRows | None
    digests: Sequence[float]  # by rank
    attach: Attach | None  # None if the result has no gradient on any rank


class Result:
    """A result that needs no communication, and the base of the others.

    Attributes:
        layout: What must be equal on all ranks.
        digest: A number that all ranks receive.
        rows: The tensor to send.
        objects: The objects to send.
        sources: This rank's tensors that get a gradient from the joined result.
        is_whole: Each rank has the whole result, instead of its rows.
    """

    layout = ""
    digest = 0.0
    rows: torch.Tensor | None = None
    objects: GatheredObjects | None = None
    sources: Sequence[torch.Tensor] = ()
    is_whole = True

    def __init__(self, value: Any, layout: str) -> None:
        self._value = value
        self.layout = layout

    def joined(self, _received: Received) -> Any:
        """Returns the result of the whole batch."""
        return self._value


class NotJoined(Result):
    """A result that raises ``message`` when the script uses it. Its type and size may differ."""

    def __init__(self, message: str) -> None:
        super().__init__(Unjoined(message), "a value that cannot be joined")
        self.message = message


def result_of(context: Context, path: Path, values: Sequence[Any]) -> Result:
    """Returns the handler of a leaf, given its value in each of this rank's pieces."""
    name, value = path_text("result", path), values[0]
    if any(type(each) is not type(value) for each in values):
        kinds = " and ".join(sorted({type(each).__name__ for each in values}))
        return NotJoined(
            f"data_parallel: {name} is of the types {kinds} for different rows. Return the same "
            "type for all rows, or a list with one item per row as hvd.Samples(items)"
        )
    if value is None or isinstance(value, Unjoined):
        return Result(None, "None") if value is None else NotJoined(message_of(value))
    versions = [version for total, version in context.totals if total is value]
    if versions and versions[0] is not None and versions[0] == version_of(value):
        return _Total(value)
    dim = dim_of("out_dims", context.options.out_dims, path)
    if dim is None or (versions and value.ndim):
        return _Equal(name, values)
    if isinstance(value, Samples):
        return _samples_result(context, name, values)
    return _result_with_dim(context, path, values, dim)


def version_of(value: Any) -> int | None:
    """Returns a number that a change in place increases, or None if the value has none."""
    is_counted = isinstance(value, torch.Tensor) and not value.is_inference()
    return value._version if is_counted else None


def _result_with_dim(context: Context, path: Path, values: Sequence[Any], dim: int) -> Result:
    name, value = path_text("result", path), values[0]
    if not (isinstance(value, ARRAYS) and all(map(_is_dense, values))):
        return NotJoined(_unjoined_message(name, value))
    without_rows = context.history.shapes_without_rows
    shapes = {tuple(each.shape) for each in values}
    pairs = zip(values, (each.size for each in context.division.pieces), strict=True)
    misfit = next(((x, n) for x, n in pairs if not _has_rows(x, dim, n)), None)
    if misfit is None and shapes != {without_rows.get(name)}:
        without_rows.pop(name, None)
        kind = _Rows if isinstance(value, torch.Tensor) else _ArrayRows
        return kind(context, path, values, dim % value.ndim)
    if len(shapes) == 1:
        without_rows[name] = shapes.pop()
    if isinstance(value, torch.Tensor) and all(each.numel() == 1 for each in values):
        return _Number(context, name, values)
    if not value.ndim:
        return NotJoined(_unjoined_message(name, value))
    return NotJoined(_rows_message(name, dim, *(misfit or (value, None))))


def _samples_result(context: Context, name: str, values: Sequence[Samples[Any]]) -> Result:
    for value, piece in zip(values, context.division.pieces, strict=True):
        if len(value) != piece.size:
            return NotJoined(
                f"data_parallel: {name} has {len(value)} samples for {piece.size} rows. Return "
                "one item per row, which may be a list of that row's results"
            )
    items = [item for value in values for item in value]
    objects = GatheredObjects(context.batch, items, with_grad=torch.is_grad_enabled())
    if objects.error:
        return NotJoined(
            f"data_parallel: {name} cannot be serialized ({objects.error}). Return tensors, "
            "numbers and strings, in lists, tuples or dicts"
        )
    return _Samples(context.division, objects)


class _Total(Result):
    """An unchanged result of ``batch_mean`` or ``batch_sum``."""

    def __init__(self, value: Any) -> None:
        super().__init__(value, "a result of batch_mean or batch_sum")
        self.sources = [value] if needs_grad(value) else []

    def joined(self, received: Received) -> Any:
        return _whole(self._value, self.sources, received.attach)


class _Number(Result):
    """A tensor with one number, which is valid if the ranks have computed the same one."""

    def __init__(self, context: Context, name: str, values: Sequence[torch.Tensor]) -> None:
        value = values[0]
        super().__init__(value, f"a single number of {value.dtype} on {value.device.type}")
        self._name = name
        stacked = torch.stack([each.reshape(()) for each in values])
        self.rows = stacked.detach()[: len(values) if context.division.part.size else 0]
        if needs_grad(stacked):
            self.sources = [value if len(values) == 1 else stacked.mean().view_as(value)]
        # Equal counts are common, and do not show that a count covers the whole batch.
        self._is_count = _is_integer(value) and not any(_is_integer(x) for x, _ in context.totals)

    def joined(self, received: Received) -> Any:
        assert received.rows is not None
        numbers = received.rows.whole
        message = (
            f"data_parallel: {self._name} is a single number that covers only a part of the batch. "
            f"{DECORATOR_REMEDY}\n    If squeeze() has removed the dimension of the rows, name the "
            "dimensions to remove, as in squeeze(-1). For a constant, give out_dims the item None"
        )
        if len(numbers) > 1 and self._is_count:
            return Unjoined(message)
        value = numbers[0].reshape(self._value.shape).clone() if len(numbers) else self._value
        whole = _whole(value, self.sources, received.attach)
        return _if_equal(whole, numbers, _are_close, message)


class _Equal(Result):
    """A result without rows, which is valid if the ranks have computed the same one."""

    def __init__(self, name: str, values: Sequence[Any]) -> None:
        value = values[0]
        super().__init__(value, f"{type(value).__name__} without rows")
        self._name = name
        prints = [sum(fingerprints_of(x), text_digest(describe(_detached(x)))) for x in values]
        if isinstance(prints[0], torch.Tensor):
            self.rows = torch.stack(prints)  # type: ignore[arg-type]
        else:
            self.rows = torch.tensor(prints, dtype=torch.float64, device="cpu")
        self.sources = [value] if needs_grad(value) else []

    def joined(self, received: Received) -> Any:
        assert received.rows is not None
        message = (
            f"data_parallel: {self._name} has no rows to join, and differs between the parts of "
            f"the batch. {DECORATOR_REMEDY}"
        )
        whole = _whole(self._value, self.sources, received.attach)
        return _if_equal(whole, received.rows.whole, lambda x: max(x) - min(x) < 1, message)


class _Rows(Result):
    """A tensor with the rows of the part. It is sent flat, so that any shapes can be compared."""

    is_whole = False

    def __init__(self, context: Context, path: Path, values: Sequence[Any], dim: int) -> None:
        self._context, self._dim = context, dim
        self._name = path_text("result", path)
        self._path = path
        self._type_digest = _type_digest(values)
        self._typed = values[0] if self._type_digest else None
        if context.padding.masks:
            pairs = zip(values, context.division.pieces, strict=True)
            values = [context.padding.pad_result(path, dim, x, piece.widths) for x, piece in pairs]
        shapes = {(*each.shape[:dim], *each.shape[dim + 1 :]) for each in values}
        self._row_shape = min(shapes)
        self._has_equal_pieces = len(shapes) == 1
        shape = text_digest(repr(self._row_shape)) if self._has_equal_pieces else _UNEQUAL_PIECES
        self.digest = self._type_digest * _TYPE_UNIT + shape
        self._prepare(values if self._has_equal_pieces else values[:1])

    def _prepare(self, values: Sequence[Any]) -> None:
        own = values[0] if len(values) == 1 else torch.cat(list(values), self._dim)
        self.layout = f"{own.dtype} on {own.device.type} with rows in dimension {self._dim}"
        flat = (own.detach().movedim(self._dim, 0) if self._dim else own.detach()).reshape(-1)
        self.rows = (
            flat if self._context.division.part.size and self._has_equal_pieces else flat[:0]
        )
        self.sources = [own] if needs_grad(own) and self._has_equal_pieces else []

    def joined(self, received: Received) -> Any:
        digests = set(received.digests)
        if len({each % _TYPE_UNIT for each in digests}) > 1 or not self._has_equal_pieces:
            return Unjoined(self._shape_message(received.digests))
        if len(digests) > 1:  # the ranks' results must be equal, also in their strides
            self._typed = None
        return self._joined(received)

    def _joined(self, received: Received) -> Any:
        assert received.rows is not None
        division, dim, typed = self._context.division, self._dim, self._typed
        rows = received.rows.whole.view(division.part.total, *self._row_shape)
        whole = division.in_batch_order(rows)
        if typed is not None and (memory_format := channels_last_of(typed)):
            whole = whole.movedim(0, dim).contiguous(memory_format=memory_format)
        elif dim:
            whole = whole.movedim(0, dim).contiguous()
        if received.attach is None:
            whole = whole.detach()
        else:
            whole = received.attach([whole], self.sources, row_selector(division, dim))[0]
        return whole if typed is None else with_subclass_of(typed, whole)

    def _shape_message(self, digests: Sequence[float]) -> str:
        if self._context.padding.masks:
            return (
                f"data_parallel: the shape of {self._name} depends on the padding, which mask "
                f"removes. {self._context.padding.shape_remedy(self._path, self._dim)}"
            )
        own = self.digest % _TYPE_UNIT
        same = [rank for rank, each in enumerate(digests) if each % _TYPE_UNIT == own]
        others = [rank for rank, each in enumerate(digests) if each % _TYPE_UNIT != own]
        return (
            f"data_parallel: {self._name} has rows of shape {list(self._row_shape)} on "
            f"{ranks_text(same)}, but of another shape on {ranks_text(others)}. {SHAPE_REMEDY}"
        )


class _ArrayRows(_Rows):
    """A NumPy array with the rows of the part."""

    def _prepare(self, values: Sequence[Any]) -> None:
        self.layout = f"an array with rows in dimension {self._dim}"
        own: Any = numpy.moveaxis(numpy.concatenate(values, self._dim), self._dim, 0)
        self.objects = GatheredObjects(self._context.batch, own, with_grad=False)

    def _joined(self, _received: Received) -> Any:
        assert self.objects is not None
        rows = self._context.division.in_batch_order(numpy.concatenate(self.objects.parts(None)))
        return numpy.moveaxis(rows, 0, self._dim).copy() if self._dim else rows


class _Samples(Result):
    """A list with one item for each row of the part."""

    is_whole = False
    layout = "Samples"

    def __init__(self, division: Division, objects: GatheredObjects) -> None:
        self._division = division
        self.objects = objects
        self.sources = objects.sources if torch.is_grad_enabled() else []

    def joined(self, received: Received) -> Any:
        assert self.objects is not None
        items = [item for part in self.objects.parts(received.attach) for item in part]
        return Samples(self._division.in_batch_order(items))


def _whole(value: Any, sources: Sequence[torch.Tensor], attach: Attach | None) -> Any:
    if attach is None or not isinstance(value, torch.Tensor):
        return value
    return attach([value], sources, list)[0]


def _if_equal(
    value: Any, gathered: torch.Tensor, are_equal: Callable[[list[Any]], bool], message: str
) -> Any:
    """Returns ``value`` if the ``gathered`` numbers are equal. Otherwise, its use is an error."""
    if len(gathered) <= 1:
        return value
    if not gathered.is_cuda:
        return value if are_equal(gathered.tolist()) else Unjoined(message)

    def check(rows: list[list[float]]) -> None:
        if not are_equal(rows[0]):
            raise UsageError(
                message.replace("data_parallel:", "data_parallel: in an earlier call,")
            )

    start_check = partial(late_checks.add, gathered[None], check)
    if isinstance(value, torch.Tensor):
        return Unconfirmed.of(value, start_check)
    start_check()
    return value


def _are_close(numbers: list[Any]) -> bool:
    first = numbers[0]
    if isinstance(first, int):
        return len(set(numbers)) == 1
    if cmath.isnan(first):
        return all(map(cmath.isnan, numbers))
    return all(cmath.isclose(first, each, rel_tol=_NUMBER_TOLERANCE) for each in numbers)


def _is_integer(value: Any) -> bool:
    return isinstance(value, torch.Tensor) and not (value.is_floating_point() or value.is_complex())


def _is_dense(value: Any) -> bool:
    return isinstance(value, numpy.ndarray) or (
        value.layout is torch.strided and not (value.is_nested or value.is_quantized)
    )


def _has_rows(value: Any, dim: int, size: int) -> bool:
    return bool(-value.ndim <= dim < value.ndim and value.shape[dim] == size)


def _type_digest(values: Sequence[Any]) -> int:
    """Returns 0 unless all pieces have the same subclass or have their channels last."""
    if isinstance(value := values[0], numpy.ndarray) or (
        type(value) is torch.Tensor and value.is_contiguous()
    ):
        return 0
    first, *others = [(subclass_of(each), channels_last_of(each)) for each in values]
    if first == (None, None) or any(each != first for each in others):
        return 0
    return 1 + int(text_digest(repr(first))) % _TYPE_DIGESTS


def _detached(value: Any) -> Any:
    return value.detach() if isinstance(value, torch.Tensor) else value


def _rows_message(name: str, dim: int, value: Any, size: int | None) -> str:
    fault = f"does not have the {size} rows of its part"
    if size is None:
        fault = "has had that size for another number of rows too"
    return (
        f"data_parallel: {name} is {describe(value)}, so its dimension {dim} {fault}. Give the "
        "dimension of its rows with out_dims, or None if it is equal for all parts. If the "
        "function flattens or squeezes the rows, do that after the call. Return a list with one "
        "item per row as hvd.Samples(items), and combine a sum or a mean over the rows with "
        "hvd.batch_sum or hvd.batch_mean"
    )


def _unjoined_message(name: str, value: Any) -> str:
    fault = f"data_parallel: {name} is {describe(value)}, which covers only a part of the batch."
    if isinstance(value, PackedSequence):
        return (
            f"{fault} Unpack it inside the function, with pad_packed_sequence(packed, "
            "batch_first=True, total_length=width), where width is that of the padded batch"
        )
    if isinstance(value, torch.Tensor):
        conversion = "value.dequantize()" if value.is_quantized else "value.to_dense()"
        conversion = "hvd.Samples(value.unbind())" if value.is_nested else conversion
        return (
            f"{fault} Return {conversion} instead, and convert it back after the call. If it is "
            "equal for all parts, give out_dims the item None"
        )
    if isinstance(value, (int, float, numpy.generic, numpy.ndarray)):
        return f"{fault} {DECORATOR_REMEDY}\n    For a constant, give out_dims the item None"
    return (
        f"{fault} Return tensors with rows instead, such as the parameters of a distribution, or a "
        "list with one item per row as hvd.Samples(items). Or use the value inside a function with "
        "the decorator @hvd.data_parallel. If it is equal for all parts, give out_dims the item "
        "None"
    )
