"""The padding of one divided call: its masks, and the arguments and results that they cover."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy
import torch
from torch.nn import functional

from hora.errors import UsageError
from hora.torch.divided.leaves import ARRAYS, Leaf, describe
from hora.torch.divided.options import Names, Options, Signature, position_dim_of
from hora.torch.parts.containers import Path, path_text


class Mask(NamedTuple):
    """One mask of a call, with its padded arguments and results."""

    name: str  # by which messages refer to it
    values: torch.Tensor  # of shape [rows, positions], or the lengths
    lengths: list[int]  # of each row, up to its last real position
    width: int  # the number of positions
    position_dims: dict[Path, int]  # of the padded arguments
    results: Names | bool

    def real_positions(self) -> torch.Tensor:
        """Returns a matrix ``[rows, width]`` on the CPU that is false for padding."""
        values = self.values.cpu()
        if values.ndim == 2:
            return values.ne(0)
        return torch.arange(self.width, device="cpu") < values[:, None]


class Padding(NamedTuple):
    """The masks that a call has got. ``widths`` in a method has a piece's width for each mask."""

    masks: Sequence[Mask]

    @property
    def widths(self) -> tuple[int, ...]:
        """The widths of a piece that keeps all of its padding."""
        return tuple(each.width for each in self.masks)

    def kept_positions(self, path: Path, widths: Sequence[int]) -> dict[int, int]:
        """Returns the size of each dimension from which a piece removes an argument's padding."""
        return {
            mask.position_dims[path]: width
            for mask, width in zip(self.masks, widths, strict=True)
            if width != mask.width and path in mask.position_dims
        }

    def not_trimmed(self, leaves: Sequence[Leaf]) -> list[str]:
        """Returns the names of the arrays that have a mask's width, and keep it in the pieces."""
        return [
            each.name
            for each in leaves
            if each.dim is not None
            and isinstance(each.value, ARRAYS)
            and not any(each.path in mask.position_dims for mask in self.masks)
            and {*self.widths} & {*each.value.shape[: each.dim], *each.value.shape[each.dim + 1 :]}
        ]

    def pad_result(self, path: Path, row_dim: int, value: Any, widths: Sequence[int]) -> Any:
        """Returns a piece's result, with the positions of the batch if it is a padded result."""
        for mask, width in zip(self.masks, widths, strict=True):
            dim = position_dim_of(mask.results, path, row_dim)
            if dim is not None:
                _check_result(path, value, dim, width)
                value = _pad(value, dim, mask.width - width)
        return value

    def real_positions_of_result(
        self, path: Path, row_dim: int, shape: Sequence[int]
    ) -> dict[int, torch.Tensor]:
        """Returns a matrix like ``Mask.real_positions`` for each padded dimension of a result."""
        dims = ((position_dim_of(mask.results, path, row_dim), mask) for mask in self.masks)
        return {
            dim: mask.real_positions()
            for dim, mask in dims
            if dim is not None and -len(shape) <= dim < len(shape)
        }


NO_PADDING = Padding(())


def find_padding(
    options: Options,
    signature: Signature,
    leaves: Sequence[Leaf],
    arguments: tuple[tuple[Any, ...], dict[str, Any]],
    total: int,
) -> Padding:
    """Reads the masks of a call with ``total`` rows, except those that the call omits."""
    option = options.mask
    assert option is not None
    dims: dict[Path, int] = {}
    if isinstance(option, str):
        if (leaf := _mask_leaf(option, signature, leaves)) is None:
            return NO_PADDING
        name, values = leaf.name, torch.as_tensor(leaf.value).movedim(leaf.dim or 0, 0)
        if values.ndim == 2:
            dims[leaf.path] = 1 - (leaf.dim or 0)
    else:
        name, values = "the result of mask", torch.as_tensor(option(*arguments[0], **arguments[1]))
    _check_mask(name, values, total)
    width = _find_padded(options.padded, leaves, name, values, dims)
    if not width:
        return NO_PADDING
    lengths = _lengths(name, values, width)
    return Padding([Mask(name, values, lengths, width, dims, options.padded_results)])


def _mask_leaf(name: str, signature: Signature, leaves: Sequence[Leaf]) -> Leaf | None:
    """Returns None if the call omits the mask."""
    found = [each for each in leaves if each.path[-1].key == name]
    if not found and name not in signature.names:
        names = ", ".join(each.name for each in leaves)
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


def _check_mask(name: str, values: torch.Tensor, total: int) -> None:
    is_lengths = values.ndim == 1 and not (values.is_floating_point() or values.dtype is torch.bool)
    if not (values.ndim == 2 or is_lengths) or len(values) != total:
        raise UsageError(
            f"data_parallel: {name} is {describe(values)}. For {total} rows, a mask has the "
            f"shape [{total}, positions] and is nonzero for real positions, or has {total} "
            "lengths"
        )


def _find_padded(
    padded: Names, leaves: Sequence[Leaf], source: str, values: torch.Tensor, dims: dict[Path, int]
) -> int:
    """Adds the padded arguments of a mask to ``dims``, and returns their number of positions."""
    width = values.shape[1] if values.ndim == 2 else None
    for leaf in leaves:
        if leaf.value is None:
            continue
        dim = position_dim_of(padded, leaf.path, leaf.dim or 0)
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
        dims[leaf.path] = dim % len(shape)
    return width or 0


def _lengths(name: str, values: torch.Tensor, width: int) -> list[int]:
    if values.ndim == 2:
        values = (values.ne(0) * torch.arange(1, width + 1, device=values.device)).amax(1)
    lengths: list[int] = values.tolist()
    if min(lengths) < 0 or max(lengths) > width:
        raise UsageError(
            f"data_parallel: {name} has lengths from {min(lengths)} to {max(lengths)}, but the "
            f"padded arguments have {width} positions. Count the lengths in these positions"
        )
    return lengths


def _check_result(path: Path, value: Any, dim: int, width: int) -> None:
    if not -value.ndim <= dim < value.ndim or value.shape[dim] != width:
        raise UsageError(
            f"data_parallel: padded_results names {path_text('result', path)}, which is "
            f"{describe(value)} for arguments with {width} positions, so its dimension {dim} does "
            "not have one value per position. Remove it from padded_results, or give its dimension "
            "in a dict"
        )


def _pad(value: Any, dim: int, count: int) -> Any:
    amounts = [(0, 0)] * value.ndim
    amounts[dim] = 0, count
    if isinstance(value, numpy.ndarray):
        return numpy.pad(value, amounts)
    return functional.pad(value, [each for pair in reversed(amounts) for each in pair])
