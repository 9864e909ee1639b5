"""The results of a divided call: what each rank sends, and how the parts are joined."""

from __future__ import annotations

import cmath
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import numpy
import torch

from hora.errors import UsageError
from hora.torch.divided.crossings import row_selector
from hora.torch.divided.division import Division
from hora.torch.divided.equal_values import late_checks
from hora.torch.divided.fingerprints import fingerprints_of, text_digest
from hora.torch.divided.leaves import ARRAYS, Samples, describe
from hora.torch.divided.options import Options, dim_of
from hora.torch.divided.padding import Padding
from hora.torch.divided.unjoined import DECORATOR_REMEDY, Unconfirmed, Unjoined
from hora.torch.operations.autograd import needs_grad
from hora.torch.parts.containers import Path, path_text
from hora.torch.parts.results import Attach, BatchResults
from hora.torch.parts.rows import GatheredObjects, GatheredRows

_NUMBER_TOLERANCE = 1e-5  # relative; for the rounding of different processors
_UNEQUAL_PIECES = -1.0  # in place of the digest of a shape


class Context(NamedTuple):
    """What the results of one call share."""

    options: Options
    division: Division
    padding: Padding
    batch: BatchResults
    # The results of batch_mean and batch_sum, each with its version_of at that time.
    totals: Sequence[tuple[Any, int | None]]


class Received(NamedTuple):
    """What the ranks have sent for one result."""

    rows: GatheredRows | None
    digests: Sequence[float]  # by rank
    attach: Attach | None  # None if the result has no gradient on any rank


class Result:
    """A result that needs no communication, and the base of the others.

    Attributes:
        layout: What must be equal on all ranks.
        shape: A description of the shape, whose digest all ranks receive.
        rows: The tensor to send.
        objects: The objects to send.
        sources: This rank's tensors that get a gradient from the joined result.
        is_whole: Each rank has the whole result, instead of its rows.
    """

    layout = shape = ""
    rows: torch.Tensor | None = None
    objects: GatheredObjects | None = None
    sources: Sequence[torch.Tensor] = ()
    is_whole = True

    def __init__(self, value: Any, layout: str) -> None:
        self._value = value
        self.layout = layout

    @property
    def digest(self) -> float:
        """The digest of ``shape``."""
        return text_digest(self.shape) if self.shape else 0.0

    def has_error(self, _digests: Sequence[float]) -> bool:
        """Returns whether the ranks' digests show an error of the call."""
        return False

    def joined(self, _received: Received) -> Any:
        """Returns the result of the whole batch."""
        return self._value


def result_of(context: Context, path: Path, values: Sequence[Any]) -> Result:
    """Returns the handler of a leaf, given its value in each of this rank's pieces."""
    name, value = path_text("result", path), values[0]
    if any(type(each) is not type(value) for each in values):
        kinds = " and ".join(sorted({type(each).__name__ for each in values}))
        raise UsageError(f"data_parallel: {name} is of the types {kinds} for different rows")
    if value is None:
        return Result(None, "None")
    versions = [version for total, version in context.totals if total is value]
    if versions and versions[0] is not None and versions[0] == version_of(value):
        return _Total(value)
    dim = dim_of("out_dims", context.options.out_dims, path)
    if dim is None or (versions and value.ndim):
        return _Equal(name, values)
    if isinstance(value, Samples):
        return _Samples(context, name, values)
    return _result_with_dim(context, path, values, dim)


def version_of(value: Any) -> int | None:
    """Returns a number that a change in place increases, or None if the value has none."""
    is_counted = isinstance(value, torch.Tensor) and not value.is_inference()
    return value._version if is_counted else None


def _result_with_dim(context: Context, path: Path, values: Sequence[Any], dim: int) -> Result:
    name, value = path_text("result", path), values[0]
    sizes = [each.size for each in context.division.pieces]
    if isinstance(value, ARRAYS) and _is_dense(value):
        pairs = list(zip(values, sizes, strict=True))
        if all(-x.ndim <= dim < x.ndim and x.shape[dim] == size for x, size in pairs):
            kind = _Rows if isinstance(value, torch.Tensor) else _ArrayRows
            return kind(context, path, values, dim % value.ndim)
        if isinstance(value, torch.Tensor) and all(each.numel() == 1 for each in values):
            return _Number(context, name, values)
        if value.ndim:
            raise _rows_error(name, pairs, dim)
    return Result(Unjoined(_unjoined_message(name, value)), describe(value))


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
        if context.padding.masks:
            pairs = zip(values, context.division.pieces, strict=True)
            values = [context.padding.pad_result(path, dim, x, piece.widths) for x, piece in pairs]
        shapes = {(*each.shape[:dim], *each.shape[dim + 1 :]) for each in values}
        self._row_shape = min(shapes)
        self._has_equal_pieces = len(shapes) == 1
        self.shape = f"rows of shape {list(self._row_shape)}"
        self._prepare(values if self._has_equal_pieces else values[:1])

    def _prepare(self, values: Sequence[Any]) -> None:
        own = values[0] if len(values) == 1 else torch.cat(list(values), self._dim)
        self.layout = f"{own.dtype} on {own.device.type} with rows in dimension {self._dim}"
        flat = (own.detach().movedim(self._dim, 0) if self._dim else own.detach()).reshape(-1)
        self.rows = (
            flat if self._context.division.part.size and self._has_equal_pieces else flat[:0]
        )
        self.sources = [own] if needs_grad(own) and self._has_equal_pieces else []

    @property
    def digest(self) -> float:
        return super().digest if self._has_equal_pieces else _UNEQUAL_PIECES

    def has_error(self, digests: Sequence[float]) -> bool:
        return not self._context.padding.masks and not self._are_alike(digests)

    def joined(self, received: Received) -> Any:
        if not self._are_alike(received.digests):
            return Unjoined(
                f"data_parallel: the shape of {self._name} depends on the padding, which mask "
                f"removes. {self._context.padding.shape_remedy(self._path, self._dim)}"
            )
        return self._joined(received)

    def _joined(self, received: Received) -> Any:
        assert received.rows is not None
        division, dim = self._context.division, self._dim
        rows = received.rows.whole.view(division.part.total, *self._row_shape)
        whole = division.in_batch_order(rows)
        whole = whole.movedim(0, dim).contiguous() if dim else whole
        if received.attach is None:
            return whole.detach()
        return received.attach([whole], self.sources, row_selector(division, dim))[0]

    def _are_alike(self, digests: Sequence[float]) -> bool:
        return len(set(digests)) == 1 and digests[0] != _UNEQUAL_PIECES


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

    def __init__(self, context: Context, name: str, values: Sequence[Samples[Any]]) -> None:
        self._division = context.division
        for value, piece in zip(values, context.division.pieces, strict=True):
            if len(value) != piece.size:
                raise UsageError(
                    f"data_parallel: {name} has {len(value)} samples for {piece.size} rows. Return "
                    "one item per row, which may be a list of that row's results"
                )
        items = [item for value in values for item in value]
        self.objects = GatheredObjects(context.batch, items, with_grad=torch.is_grad_enabled())
        self.sources = self.objects.sources if torch.is_grad_enabled() else []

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
        value.layout is torch.strided and not value.is_nested
    )


def _detached(value: Any) -> Any:
    return value.detach() if isinstance(value, torch.Tensor) else value


def _rows_error(name: str, pairs: Sequence[tuple[Any, int]], dim: int) -> UsageError:
    value, size = next((x, n) for x, n in pairs if not -x.ndim <= dim < x.ndim or x.shape[dim] != n)
    return UsageError(
        f"data_parallel: {name} is {describe(value)}, so its dimension {dim} does not have the "
        f"{size} rows of its part. Give the dimension of its rows with out_dims, or None if it is "
        "equal for all parts. If the function flattens or squeezes the rows, do that after the "
        "call. Return a list with one item per row as hvd.Samples(items), and combine a sum or a "
        "mean over the rows with hvd.batch_sum or hvd.batch_mean"
    )


def _unjoined_message(name: str, value: Any) -> str:
    fault = f"data_parallel: {name} is {describe(value)}, which covers only a part of the batch."
    if isinstance(value, (int, float, numpy.generic, numpy.ndarray)):
        return f"{fault} {DECORATOR_REMEDY}\n    For a constant, give out_dims the item None"
    return (
        f"{fault} Return tensors with rows instead, such as the parameters of a distribution, or a "
        "list with one item per row as hvd.Samples(items). Or use the value inside a function with "
        "the decorator @hvd.data_parallel. If it is equal for all parts, give out_dims the item "
        "None"
    )
