"""The options of ``data_parallel``, and what they say about an argument or a result."""

from __future__ import annotations

import inspect
import math
import numbers
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Literal, NamedTuple

from hora.errors import UsageError
from hora.torch.parts.containers import Path

# One dimension, None for no rows, or one of these for each item by position or by name.
Dims = int | None | Sequence["Dims"] | Mapping[Any, "Dims"]
# Names, or the dimension of the positions for each name.
Names = str | Sequence[Any] | Mapping[Any, int]
Shares = Sequence[float] | Literal["auto"]
KEYWORD = -1  # the position of a keyword argument that is not a positional parameter


class Options(NamedTuple):
    """The keyword arguments of ``data_parallel``."""

    in_dims: Dims
    out_dims: Dims
    mask: str | Callable[..., Any] | None
    padded: Names
    padded_results: Names | bool
    pieces: int | None
    shares: Shares | None

    @property
    def may_have_pieces(self) -> bool:
        """Whether a rank may run the function several times in one call."""
        return self.mask is not None and self.pieces != 1

    def check(self) -> None:
        """Raises ``UsageError`` for an invalid option."""
        _check_dims("in_dims", self.in_dims)
        _check_dims("out_dims", self.out_dims)
        if not (self.mask is None or isinstance(self.mask, str) or callable(self.mask)):
            raise _invalid("mask", self.mask, "the name of an argument, or a function of them")
        if not isinstance(self.padded, (str, Sequence, Mapping)):
            raise _invalid("padded", self.padded, "a list of names")
        if not isinstance(self.padded_results, (bool, str, Sequence, Mapping)):
            raise _invalid("padded_results", self.padded_results, "a list of names, or True")
        if self.pieces is not None and not (_is_int(self.pieces) and self.pieces >= 1):
            raise _invalid("pieces", self.pieces, "an integer of at least 1")
        if self.mask is None and (self.padded or self.padded_results or self.pieces):
            raise UsageError(
                "data_parallel: padded, padded_results and pieces need the lengths of the rows. "
                'Also pass mask, as in mask="attention_mask"'
            )
        if callable(self.mask) and not self.padded:
            raise UsageError(
                "data_parallel: mask is a function, so no argument is known to be padded. Name "
                'those that are, as in padded=["input_ids"]'
            )
        if not (self.shares is None or _are_shares(self.shares)):
            raise _invalid(
                "shares", self.shares, '"auto", or a list of one positive number per rank'
            )


def dim_of(option: str, dims: Dims, path: Path) -> int | None:
    """Returns the dimension of the rows for the leaf at ``path``, or None if it has none."""
    for step in path:
        if dims is None or isinstance(dims, int):
            return dims
        if isinstance(dims, Mapping):
            dims = dims.get(step.key, dims)  # the name may belong to a deeper item
        elif step.position == KEYWORD:
            return 0
        elif step.position < len(dims):
            dims = dims[step.position]
        else:
            raise UsageError(
                f"data_parallel: {option} has {len(dims)} items in {dims!r}, which is too few for "
                f"the item {step.key!r}. Give one dimension or None for each item"
            )
    if isinstance(dims, Sequence):
        if len(dims) != 1:
            raise UsageError(
                f"data_parallel: {option} has {len(dims)} items in {dims!r} for a single value. "
                "Give one dimension or None for it"
            )
        return dim_of(option, dims[0], ())
    return 0 if isinstance(dims, Mapping) else dims


def position_dim_of(names: Names | bool, path: Path, row_dim: int) -> int | None:
    """Returns the dimension of the positions if ``names`` has a step of ``path``, else None."""
    default = 1 if row_dim == 0 else 0
    if isinstance(names, bool):
        return default if names else None
    for step in path:
        if step.key == names if isinstance(names, str) else step.key in names:
            return names[step.key] if isinstance(names, Mapping) else default
    return None


class Signature(NamedTuple):
    """The names of a function's parameters."""

    positional: list[str]
    names: frozenset[str]

    @classmethod
    def of(cls, function: Callable[..., Any]) -> Signature:
        """Reads the signature. That of a built-in function may have no names."""
        try:
            parameters = list(inspect.signature(function).parameters.values())
        except ValueError:
            parameters = []
        positional = [each.name for each in parameters if each.kind <= each.POSITIONAL_OR_KEYWORD]
        return cls(positional, frozenset(each.name for each in parameters))


def _check_dims(option: str, dims: Any) -> None:
    if isinstance(dims, (tuple, list, Mapping)):
        for each in dims.values() if isinstance(dims, Mapping) else dims:
            _check_dims(option, each)
    elif not (dims is None or _is_int(dims)):
        raise _invalid(option, dims, "a dimension, None, or a tuple or dict of these")


def _is_int(value: object) -> bool:
    return isinstance(value, int) and not isinstance(value, bool)


def _are_shares(shares: object) -> bool:
    if isinstance(shares, str):
        return shares == "auto"
    if not isinstance(shares, (list, tuple)) or not shares:
        return False
    are_positive = all(isinstance(each, numbers.Real) and float(each) > 0 for each in shares)
    return are_positive and sum(shares) < math.inf


def _invalid(option: str, value: object, expected: str) -> UsageError:
    return UsageError(f"data_parallel: {option} has the value {value!r}. Pass {expected}")
