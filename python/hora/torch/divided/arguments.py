"""The arguments of one divided call: their rows, their padding, and this rank's pieces of them."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import numpy
import torch

from hora.errors import UsageError
from hora.torch.divided.division import Division, Piece
from hora.torch.divided.leaves import ARRAYS, Samples, describe, has_leaves
from hora.torch.divided.options import KEYWORD, Options, Signature, dim_of, position_dim_of
from hora.torch.parts.containers import Path, Step, flatten, path_text, replace

_ROWS_REMEDY = (
    "Give the dimension of the rows with in_dims, and None for an argument without rows, as in "
    "in_dims={{{name!r}: None}}. Mark a list with one item per row as hvd.Samples(items)"
)


class Leaf(NamedTuple):
    """A value in the arguments. The first step of its path is the parameter."""

    path: Path
    value: Any
    dim: int | None  # of its rows

    @property
    def name(self) -> str:
        """The expression by which messages refer to the value."""
        return path_text(str(self.path[0].key), self.path[1:])

    @property
    def rows(self) -> int:
        """The number of rows of a value that has some."""
        return len(self.value) if isinstance(self.value, Samples) else self.value.shape[self.dim]


class Arguments:
    """The whole arguments of one call.

    Attributes:
        leaves: Their values, in an order that is equal on all ranks.
        width: The number of positions of the padded arguments, once ``lengths`` has found it.
    """

    def __init__(
        self, options: Options, signature: Signature, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> None:
        self._options = options
        self._signature = signature
        self._args, self._kwargs = args, kwargs
        names = signature.positional
        self._steps = [
            Step(i, names[i] if i < len(names) else f"args[{i}]") for i in range(len(args))
        ]
        last = len(options.in_dims) if isinstance(options.in_dims, Sequence) else 0
        self._steps += [Step(names.index(x) if x in names[:last] else KEYWORD, x) for x in kwargs]
        roots = list(zip(self._steps, (*args, *kwargs.values()), strict=True))
        roots[len(args) :] = sorted(roots[len(args) :], key=lambda root: root[0].key)
        self.leaves = [
            _leaf(path, value, dim_of("in_dims", options.in_dims, path))
            for step, root in roots
            for path, value in flatten(root, has_leaves, (step,))
        ]
        self.width = 0
        self._position_dims: dict[Path, int] = {}  # of the padded arguments

    def describe(self) -> dict[str, str]:
        """Returns the types and shapes, which must be equal on all ranks."""
        return {each.name: describe(each.value) for each in self.leaves}

    def count_rows(self) -> int:
        """Returns the number of rows of the batch."""
        divided = [each for each in self.leaves if each.dim is not None]
        if not divided:
            found = ", ".join(f"{name} is {text}" for name, text in self.describe().items())
            raise UsageError(
                f"data_parallel: no argument has rows to divide ({found or 'there are none'}). "
                "Pass the batch as tensors or arrays, in lists, tuples, mappings or dataclasses, "
                "or as hvd.Samples(items). To run a module undivided, call its attribute module"
            )
        first = divided[0]
        for other in divided[1:]:
            if other.rows != first.rows:
                remedy = _ROWS_REMEDY.format(name=other.path[0].key)
                raise UsageError(
                    f"data_parallel: {_rows_text(first)}, but {_rows_text(other)}. {remedy}"
                )
        return first.rows

    def device(self) -> torch.device:
        """Returns the GPU of the first argument that is on one, or else the CPU."""
        tensors = (each.value for each in self.leaves if isinstance(each.value, torch.Tensor))
        return next((each.device for each in tensors if each.is_cuda), torch.device("cpu"))

    def lengths(self, total: int) -> list[int] | None:
        """Returns each row's length up to its last real position, or None without a mask."""
        option = self._options.mask
        if option is None:
            return None
        if isinstance(option, str):
            if (leaf := self._mask_leaf(option)) is None:
                return None
            name, mask = leaf.name, torch.as_tensor(leaf.value).movedim(leaf.dim or 0, 0)
            if mask.ndim == 2:
                self._position_dims[leaf.path] = 1 - (leaf.dim or 0)
        else:
            name, mask = "the result of mask", torch.as_tensor(option(*self._args, **self._kwargs))
        is_lengths = mask.ndim == 1 and not (mask.is_floating_point() or mask.dtype is torch.bool)
        if not (mask.ndim == 2 or is_lengths) or len(mask) != total:
            raise UsageError(
                f"data_parallel: {name} is {describe(mask)}. For {total} rows, a mask has the "
                f"shape [{total}, positions] and is nonzero for real positions, or has {total} "
                "lengths"
            )
        self._find_padded(None if is_lengths else mask.shape[1], name)
        if not self.width:
            return None
        if not is_lengths:
            mask = (mask.ne(0) * torch.arange(1, self.width + 1, device=mask.device)).amax(1)
        lengths: list[int] = mask.tolist()
        if min(lengths) < 0 or max(lengths) > self.width:
            raise UsageError(
                f"data_parallel: {name} has lengths from {min(lengths)} to {max(lengths)}, but the "
                f"padded arguments have {self.width} positions. Count the lengths in these "
                "positions"
            )
        return lengths

    def not_trimmed(self) -> list[str]:
        """Returns the names of the arrays that have the padded width, and keep it in the pieces."""
        return [
            each.name
            for each in self.leaves
            if self.width
            and each.dim is not None
            and each.path not in self._position_dims
            and isinstance(each.value, ARRAYS)
            and self.width in (*each.value.shape[: each.dim], *each.value.shape[each.dim + 1 :])
        ]

    def pieces(
        self, division: Division, own: dict[Path, Any]
    ) -> Iterator[tuple[list[Any], dict[str, Any]]]:
        """Yields the positional and keyword arguments of each piece, given this rank's rows."""
        for piece in division.pieces:
            by_root: dict[Step, list[tuple[Path, Any]]] = {}
            for leaf in self.leaves:
                if leaf.path in own:
                    value = self._piece_of(leaf, own[leaf.path], piece)
                    by_root.setdefault(leaf.path[0], []).append((leaf.path[1:], value))
            roots = zip(self._steps, (*self._args, *self._kwargs.values()), strict=True)
            values = [replace(root, by_root.get(step, ())) for step, root in roots]
            count = len(self._args)
            yield values[:count], dict(zip(self._kwargs, values[count:], strict=True))

    def _piece_of(self, leaf: Leaf, rows: Any, piece: Piece) -> Any:
        if leaf.dim is None:
            return rows
        own = slice(piece.first, piece.first + piece.size)
        if isinstance(leaf.value, Samples):
            return Samples(rows[own])
        position_dim = self._position_dims.get(leaf.path)
        if piece.size == rows.shape[leaf.dim] and (
            position_dim is None or piece.width == self.width
        ):
            return rows
        index = [slice(None)] * rows.ndim
        index[leaf.dim] = own
        if position_dim is not None:
            index[position_dim] = slice(piece.width)
        view = rows[tuple(index)]
        return view.clone() if isinstance(view, torch.Tensor) else view.copy()

    def _mask_leaf(self, name: str) -> Leaf | None:
        """Returns None if the call omits the mask."""
        found = [each for each in self.leaves if each.path[-1].key == name]
        if not found and name not in self._signature.names:
            names = ", ".join(each.name for each in self.leaves)
            raise UsageError(
                f"data_parallel: mask={name!r} is neither a parameter nor a key in the arguments, "
                f"which are: {names}. Pass one of these names, or a function of the arguments"
            )
        if len(found) > 1:
            raise UsageError(
                f"data_parallel: mask={name!r} names both {found[0].name} and {found[1].name}. "
                "Divide the call for each of them, or pass a function that returns one mask"
            )
        if found and found[0].dim is None and found[0].value is not None:
            raise UsageError(
                f"data_parallel: the mask {found[0].name} is {describe(found[0].value)}, and is "
                "not divided. Pass a tensor with one row per sample, or a function as mask"
            )
        return found[0] if found and found[0].dim is not None else None

    def _find_padded(self, width: int | None, source: str) -> None:
        for leaf in self.leaves:
            if leaf.value is None:
                continue
            dim = position_dim_of(self._options.padded, leaf.path, leaf.dim or 0)
            if dim is None:
                continue
            shape = leaf.value.shape if isinstance(leaf.value, ARRAYS) else ()
            is_valid = leaf.dim is not None and -len(shape) <= dim < len(shape)
            if is_valid and width is None:
                width, source = shape[dim], leaf.name
            if not is_valid or dim % len(shape) == leaf.dim or shape[dim] != width:
                raise UsageError(
                    f"data_parallel: padded names {leaf.name}, which is {describe(leaf.value)}, "
                    f"but must have rows, and in dimension {dim} the {width} positions of "
                    f"{source}. Remove it from padded, or give its dimension, as in "
                    f"padded={{{leaf.path[-1].key!r}: 2}}"
                )
            self._position_dims[leaf.path] = dim
        self.width = width or 0


def _leaf(path: Path, value: Any, dim: int | None) -> Leaf:
    if isinstance(value, Samples):
        return Leaf(path, value, None if dim is None else 0)
    if dim is None or not isinstance(value, (torch.Tensor, numpy.ndarray)) or not value.ndim:
        return Leaf(path, value, None)
    leaf = Leaf(path, value, dim % value.ndim)
    if not -value.ndim <= dim < value.ndim:
        raise UsageError(
            f"data_parallel: {leaf.name} is {describe(value)}, which has no dimension {dim}. "
            + _ROWS_REMEDY.format(name=path[0].key)
        )
    return leaf


def _rows_text(leaf: Leaf) -> str:
    if isinstance(leaf.value, Samples):
        return f"{leaf.name} has {leaf.rows} samples"
    return f"{leaf.name} has {leaf.rows} rows in dimension {leaf.dim} of {list(leaf.value.shape)}"
