"""The values that a divided call handles as a whole: everything but containers."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple, TypeVar

import numpy
import torch
from torch.nn.utils.rnn import PackedSequence

from hora.torch.divided.options import Dims, dim_of
from hora.torch.parts.containers import Path, flatten, is_container, is_namedtuple, path_text

T = TypeVar("T")

ARRAYS = torch.Tensor, numpy.ndarray
_PLAIN = frozenset({bool, int, float, str, bytes})


class Samples(list[T]):
    """A list with one item per row, which ``data_parallel`` divides and joins.

    Any other list is a container, so each of its tensors would be divided. Use this class for
    images of different sizes, the targets of a detector, graphs or texts:

        losses = divided_model(hvd.Samples(images), hvd.Samples(targets))

    The function gets a ``Samples`` with its part. It may also return one, with one item for each of
    its rows. The tensors inside those items keep their gradient.
    """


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


def has_leaves(value: Any) -> bool:
    """Returns whether a divided call takes ``value`` apart."""
    if not is_container(value) or isinstance(value, (Samples, PackedSequence)):
        return False
    if isinstance(value, (list, tuple)) and value and not is_namedtuple(value):
        return not _PLAIN.issuperset(map(type, value))  # a long list of numbers is one leaf
    return True


def leaves_of(
    value: Any, option: str, dims: Dims, path: Path = (), enters: Callable[[Any], bool] = has_leaves
) -> list[tuple[Path, Any]]:
    """Returns the leaves of an argument or a result, given ``in_dims`` or ``out_dims``.

    A ``PackedSequence`` is a leaf, unless it has no rows.
    """
    leaves = []
    for place, leaf in flatten(value, enters, path):
        if isinstance(leaf, PackedSequence):
            fields = flatten(leaf, path=place)
            if dim_of(option, dims, fields[0][0]) is None:
                leaves += fields
                continue
        leaves.append((place, leaf))
    return leaves


def describe(value: Any) -> str:
    """Returns how messages refer to the type and the size of a leaf."""
    if isinstance(value, torch.Tensor):
        grad = " with a gradient" if value.requires_grad else ""
        if value.is_nested:
            return f"a nested tensor of {value.dtype} on {value.device.type}{grad}"
        layout = "" if value.layout is torch.strided else f" in the layout {value.layout}"
        return f"{value.dtype} of shape {list(value.shape)}{layout} on {value.device.type}{grad}"
    if isinstance(value, numpy.ndarray):
        return f"an array of {value.dtype} of shape {list(value.shape)}"
    if isinstance(value, Samples):
        return f"{len(value)} samples"
    return "None" if value is None else f"a value of type {type(value).__name__}"
