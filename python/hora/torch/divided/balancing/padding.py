"""The padding of one divided call: its masks, and the arguments and results that they cover."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy
import torch
from torch.nn import functional

from hora.errors import UsageError
from hora.torch.divided.leaves import ARRAYS, Leaf, describe
from hora.torch.divided.options import MaskOptions, Positions, positions_of
from hora.torch.parts.containers import Path, path_text


class Mask(NamedTuple):
    """One mask of a call, with its padded arguments and results."""

    name: str  # by which messages refer to it
    values: torch.Tensor  # of shape [rows, positions], or the lengths
    lengths: list[int]  # the positions of each row that must remain
    width: int  # the number of positions
    position_dims: dict[Path, tuple[int, ...]]  # of the padded arguments
    options: MaskOptions
    has_attention_shape: bool = False  # the script's mask has further dimensions

    @property
    def stride(self) -> int:
        """The number of positions that make one position of the model."""
        return self.options.stride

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
            dim: width
            for mask, width in zip(self.masks, widths, strict=True)
            if width != mask.width
            for dim in mask.position_dims.get(path, ())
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
            if positions := positions_of(mask.options.padded_results, path, row_dim):
                _check_result(path, value, positions, width)
                value = _pad(value, positions, mask.width - width)
        return value

    def real_positions_of_result(
        self, path: Path, row_dim: int, shape: Sequence[int]
    ) -> dict[int, torch.Tensor]:
        """Returns a matrix like ``Mask.real_positions`` for each padded dimension of a result.

        ``shape`` is that for the whole batch. In a result with one position less, a value belongs
        to a position and the next one, and is real if both are.
        """
        found = {}
        for mask in self.masks:
            positions = positions_of(mask.options.padded_results, path, row_dim)
            if positions and -len(shape) <= positions.dim < len(shape):
                real = mask.real_positions()
                is_shifted = shape[positions.dim] == mask.width - 1
                found[positions.dim] = real[:, 1:] & real[:, :-1] if is_shifted else real
        return found

    def shape_remedy(self, path: Path, row_dim: int) -> str:
        """Returns the remedy for a result whose shape differs between the pieces."""
        inside = "use it inside a function with the decorator @hvd.data_parallel"
        if any(positions_of(x.options.padded_results, path, row_dim) for x in self.masks):
            return (
                "padded_results names it, but it has other shapes even with its padding. If it "
                f"does not have one value per position, do not name it. Otherwise {inside}"
            )
        # The name of a tuple, such as hidden_states, covers its items. An index may occur anywhere.
        keys = [each.key for each in path if isinstance(each.key, str)]
        names = f"[{keys[-1] if keys else path[0].key!r}]" if path else "True"
        if self.masks[0].options.option == "mask":
            remedy = f"pass padded_results={names}"
        else:
            remedy = f"pass padded_results with one item per mask, and {names} for its mask"
        return f"If it has one value per position, or one less, {remedy}. Otherwise {inside}"


NO_PADDING = Padding(())


def _check_result(path: Path, value: Any, positions: Positions, width: int) -> None:
    dim, fill = positions
    if not -value.ndim <= dim < value.ndim or value.shape[dim] not in (width, width - 1):
        raise UsageError(
            f"data_parallel: padded_results names {path_text('result', path)}, which is "
            f"{describe(value)} for arguments with {width} positions, so its dimension {dim} does "
            "not have one value per position, nor one less. Remove it from padded_results, or give "
            f'its dimension in a dict. A fill value has the form {{name: {{"fill": -100}}}}'
        )
    if fill and not _can_hold(value, fill):
        raise UsageError(
            f"data_parallel: padded_results has the fill value {fill} for "
            f"{path_text('result', path)}, which is {describe(value)}. Pass a value of that type"
        )


def _can_hold(value: Any, number: float) -> bool:
    """Returns whether the type of a tensor or an array has a number, apart from rounding."""
    library: Any
    if isinstance(value, torch.Tensor):
        library, is_float = torch, value.is_floating_point() or value.is_complex()
        is_bool = value.dtype is torch.bool
    elif value.dtype.kind in "biufc":
        library, is_float, is_bool = numpy, value.dtype.kind in "fc", value.dtype.kind == "b"
    else:
        return True
    if is_bool:
        return number == 1
    if is_float:
        return not math.isfinite(number) or abs(number) <= float(library.finfo(value.dtype).max)
    limits = library.iinfo(value.dtype)
    return bool(limits.min <= number <= limits.max) and number == int(number)


def _pad(value: Any, positions: Positions, count: int) -> Any:
    amounts = [(0, 0)] * value.ndim
    amounts[positions.dim] = 0, count
    if isinstance(value, numpy.ndarray):
        return numpy.pad(value, amounts, constant_values=positions.fill)
    flat = [each for pair in reversed(amounts) for each in pair]
    return functional.pad(value, flat, value=positions.fill)
