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
# Names, or the dimension of the positions for each name. Several masks have a list of these.
Names = str | Sequence[Any] | Mapping[Any, Any]
# The name of an argument, or a function of the arguments.
MaskSource = str | Callable[..., Any]
Shares = Sequence[float] | Literal["auto"]
KEYWORD = -1  # the position of a keyword argument that is not a positional parameter
_LIST_OF_MASKS = ". A list of these needs a list as mask"


class _Unstated(int):
    """The type of a default that differs from the same number as a stated value."""


UNSTATED_DIMS = _Unstated(0)  # the default of in_dims


class MaskOptions(NamedTuple):
    """The options of one mask."""

    option: str  # by which messages refer to it, such as "mask[1]"
    source: MaskSource
    padded: Names
    padded_results: Names | bool
    stride: int


class Positions(NamedTuple):
    """What ``padded`` or ``padded_results`` says about one value."""

    dim: int
    fill: float = 0


class Options(NamedTuple):
    """The keyword arguments of ``data_parallel``."""

    in_dims: Dims
    out_dims: Dims
    mask: MaskSource | Sequence[MaskSource] | None
    padded: Names
    padded_results: Names | bool
    pieces: int | None
    shares: Shares | None
    stride: int | Sequence[int]
    warned: set[str]  # not an option: the masks about which a call has warned

    def keywords(self) -> dict[str, Any]:
        """Returns the keyword arguments that give these options."""
        items = self._asdict().items()
        return {name: x for name, x in items if name != "warned" and x is not UNSTATED_DIMS}

    def masks(self) -> list[MaskOptions]:
        """Returns the options of each mask."""
        mask = self.mask
        if mask is None:
            return []
        if not isinstance(mask, (list, tuple)):
            values: Any = mask, self.padded, self.padded_results, self.stride
            return [MaskOptions("mask", *values)]
        columns: list[Any] = [
            self.padded or [()] * len(mask),
            self.padded_results or [False] * len(mask),
            [self.stride] * len(mask) if isinstance(self.stride, int) else self.stride,
        ]
        rows = enumerate(zip(mask, *columns, strict=True))
        return [MaskOptions(f"mask[{index}]", *each) for index, each in rows]

    @property
    def may_have_pieces(self) -> bool:
        """Whether a rank may run the function several times in one call."""
        return self.mask is not None and self.pieces != 1

    def check(self) -> None:
        """Raises ``UsageError`` for an invalid option."""
        _check_dims("in_dims", self.in_dims)
        _check_dims("out_dims", self.out_dims)
        if self.pieces is not None and not (_is_int(self.pieces) and self.pieces >= 1):
            raise _invalid("pieces", self.pieces, "an integer of at least 1")
        if self.mask is None and (
            self.padded or self.padded_results or self.pieces or self.stride != 1
        ):
            raise UsageError(
                "data_parallel: padded, padded_results, pieces and stride need the lengths of the "
                'rows. Also pass mask, as in mask="attention_mask"'
            )
        if isinstance(self.mask, (list, tuple)):
            _check_lists(self, len(self.mask))
        for each in self.masks():
            _check_mask(each)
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


def positions_of(names: Names | bool, path: Path, row_dim: int) -> Positions | None:
    """Returns the item of ``names`` for the first step of ``path`` that it has, or else None."""
    default = 1 if row_dim == 0 else 0
    if isinstance(names, bool):
        return Positions(default) if names else None
    for key in (*(step.key for step in path), ...):
        if key == names if isinstance(names, str) else key in names:
            item = names[key] if isinstance(names, Mapping) else default
            if isinstance(item, Mapping):
                return Positions(item.get("dim", default), item.get("fill", 0))
            return None if item is None else Positions(item)
    return None


def padded_dims(padded: Names, path: Path, row_dim: int) -> Sequence[int]:
    """Returns the dimensions of an argument's positions, which are none unless it is named."""
    if (positions := positions_of(padded, path, row_dim)) is None:
        return ()
    dims: Any = positions.dim
    return dims if isinstance(dims, Sequence) else (dims,)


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


def _check_lists(options: Options, masks: int) -> None:
    """Checks that the options of a list of masks have one item for each."""
    if not masks:
        raise _invalid("mask", options.mask, "at least one mask, or None")
    for option, value, kinds, example in (
        ("padded", options.padded, (list, tuple, Mapping), '[["input_ids"], ["labels"]]'),
        (
            "padded_results",
            options.padded_results,
            (list, tuple, Mapping, bool),
            '[[], ["logits"]]',
        ),
    ):
        items = value if isinstance(value, (list, tuple)) else ()
        if value and not (len(items) == masks and all(isinstance(x, kinds) for x in items)):
            expected = f"one list of names for each of the {masks} items of mask, as in "
            raise _invalid(option, value, f"{expected}{option}={example} for two masks")
    stride = options.stride
    if not (_is_int(stride) or (isinstance(stride, (list, tuple)) and len(stride) == masks)):
        raise _invalid("stride", stride, f"one integer for each of the {masks} items of mask")


def _check_mask(mask: MaskOptions) -> None:
    index = mask.option.removeprefix("mask")
    if not (isinstance(mask.source, str) or callable(mask.source)):
        raise _invalid(mask.option, mask.source, "the name of an argument, or a function of them")
    if not _are_names(mask.padded, _are_dims):
        expected = "a list of names, or a dict with the dimensions of the positions for each name"
        raise _invalid(f"padded{index}", mask.padded, expected + _LIST_OF_MASKS)
    results = mask.padded_results
    if not (isinstance(results, bool) or _are_names(results, _is_result_item)):
        expected = (
            "a list of names, True, or a dict with a dimension or a fill value for each name, as "
            'in {"states": 2, "logits": {"dim": 1, "fill": -math.inf}}'
        )
        raise _invalid(f"padded_results{index}", results, expected + _LIST_OF_MASKS)
    if not (_is_int(mask.stride) and mask.stride >= 1):
        raise _invalid(f"stride{index}", mask.stride, "an integer of at least 1")
    if callable(mask.source) and not mask.padded:
        raise UsageError(
            f"data_parallel: {mask.option} is a function, so no argument is known to be padded. "
            f'Name those that are, as in padded{index}=["input_ids"]'
        )


def _are_names(names: object, is_item: Callable[[Any], bool]) -> bool:
    if isinstance(names, Mapping):
        return all(map(is_item, names.values()))
    return isinstance(names, Sequence) and not any(isinstance(x, (list, Mapping)) for x in names)


def _is_dim(item: object) -> bool:
    return item is None or isinstance(item, numbers.Integral)


def _are_dims(item: object) -> bool:
    if isinstance(item, (list, tuple)):
        return bool(item) and all(map(_is_int, item))
    return _is_dim(item)


def _is_result_item(item: object) -> bool:
    if not isinstance(item, Mapping):
        return _is_dim(item)
    has_numbers = _is_int(item.get("dim", 0)) and isinstance(item.get("fill", 0), numbers.Real)
    return has_numbers and set(item) <= {"dim", "fill"}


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
