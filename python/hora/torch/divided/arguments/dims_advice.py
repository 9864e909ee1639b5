"""The values of ``in_dims`` that error messages propose."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from hora.errors import UsageError
from hora.torch.divided.checks.whole_lists import is_long_list_of_scalars
from hora.torch.divided.leaves import ARRAYS, Leaf, Samples
from hora.torch.divided.options import Dims, dim_of
from hora.torch.parts.containers import Path

_SAMPLES_REMEDY = (
    "None is wrong for a value that belongs to certain rows or holds their indices, such as boxes "
    "with the index of their image. Split it into a list with one item per row, and pass every "
    "such list as hvd.Samples(items)"
)


def in_dims_text(leaves: Sequence[Leaf], in_dims: Dims, changes: Mapping[Path, int | None]) -> str:
    """Returns the shortest option that gives some leaves other dimensions, and no others."""
    wanted = {
        each.path: changes.get(each.path, dim_of("in_dims", in_dims, each.path))
        for each in leaves
        if isinstance(each.value, (*ARRAYS, Samples)) or is_long_list_of_scalars(each.value)
    }
    stated = {path: dim for path, dim in wanted.items() if dim != 0}
    flat = {_last_name(path): dim for path, dim in stated.items()}
    for dims in flat, _nested(stated):
        if all(dim_of("in_dims", dims, path) == dim for path, dim in wanted.items()):
            return f"in_dims={dims}"
    return f"in_dims={_nested(wanted)}"


def dimension_error(leaves: Sequence[Leaf], in_dims: Dims, leaf: Leaf, text: str) -> UsageError:
    """Returns the error for an array, described by ``text``, that lacks its dimension."""
    return UsageError(
        f"data_parallel: {leaf.name} is {text}, which has no dimension {leaf.dim}. If it has its "
        f"rows first, pass {in_dims_text(leaves, in_dims, {leaf.path: 0})}. If it is the same for "
        f"all rows, pass {in_dims_text(leaves, in_dims, {leaf.path: None})}. {_SAMPLES_REMEDY}"
    )


def rows_error(leaves: Sequence[Leaf], in_dims: Dims) -> UsageError:
    """Returns the error for arguments with different numbers of rows.

    The message takes the most frequent number for that of the batch. Of equally frequent ones, it
    takes the first, unless that is 1, which is the size of a dimension to be broadcast.
    """
    divided = [each for each in leaves if each.dim is not None]
    counts = Counter(each.rows for each in divided)
    rows = max(counts, key=lambda each: (each != 1, counts[each]))
    first = next(each for each in divided if each.rows == rows)
    others = [each for each in divided if each.rows != rows]
    names = " and ".join(", ".join(each.name for each in others[:4]).rsplit(", ", 1))
    names += " and others" * (len(others) > 4)
    remedy = f"If the batch has {rows} rows, give the dimension of the rows of {names}: "
    dims = {each.path: _dim_with(each, rows) for each in others}
    if any(each is not None for each in dims.values()):
        remedy += f"pass {in_dims_text(leaves, in_dims, dims)}, or "
    without_rows = in_dims_text(leaves, in_dims, dict.fromkeys(dims))
    return UsageError(
        f"data_parallel: {_rows_text(first)}, but {_rows_text(others[0])}. {remedy}for a value "
        f"that is the same for all rows, pass {without_rows}. {_SAMPLES_REMEDY}"
    )


def _dim_with(leaf: Leaf, rows: int) -> int | None:
    shape = leaf.value.shape if isinstance(leaf.value, ARRAYS) else ()
    return next((dim for dim, size in enumerate(shape) if size == rows), None)


def _last_name(path: Path) -> Any:
    """Returns the last key that is a name, and therefore covers all items of a tuple."""
    return next(each.key for each in reversed(path) if isinstance(each.key, str))


def _nested(dims: Mapping[Path, int | None]) -> dict[Any, Any]:
    result: dict[Any, Any] = {}
    for path, dim in dims.items():
        inner = result
        for step in path[:-1]:
            inner = inner.setdefault(step.key, {})
        inner[path[-1].key] = dim
    return result


def _rows_text(leaf: Leaf) -> str:
    if isinstance(leaf.value, Samples):
        return f"{leaf.name} has {leaf.rows} samples"
    return f"{leaf.name} has {leaf.rows} rows in dimension {leaf.dim} of {list(leaf.value.shape)}"
