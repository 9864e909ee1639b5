"""The properties of a tensor that dividing or joining it would lose: its class and its format."""

from __future__ import annotations

from typing import Any

import torch
from torch import nn

from hora.torch.divided.leaves import ARRAYS
from hora.torch.divided.unjoined import Unconfirmed
from hora.torch.parts.containers import flatten

_CHANNELS_LAST = {4: torch.channels_last, 5: torch.channels_last_3d}


def subclass_of(tensor: torch.Tensor) -> tuple[type[torch.Tensor], dict[str, Any]] | None:
    """Returns the subclass and the attributes that apply to any rows of the tensor, if it has such.

    An array among the attributes may have rows itself, and a subclass with ``__torch_dispatch__``
    decides the types of its own results.
    """
    kind = type(tensor)
    if kind is torch.Tensor or isinstance(tensor, (nn.Parameter, Unconfirmed)):
        return None
    if kind.__torch_dispatch__ is not torch.Tensor.__torch_dispatch__:
        return None
    attributes = vars(tensor)
    return (
        None if any(isinstance(x, ARRAYS) for _, x in flatten(attributes)) else (kind, attributes)
    )


def channels_last_of(tensor: torch.Tensor) -> torch.memory_format | None:
    """Returns the memory format of a tensor whose channels are last, or else None."""
    memory_format = _CHANNELS_LAST.get(tensor.ndim)
    if memory_format is None or tensor.layout is not torch.strided or tensor.is_contiguous():
        return None
    return memory_format if tensor.is_contiguous(memory_format=memory_format) else None


def with_subclass_of(original: torch.Tensor, rows: torch.Tensor) -> torch.Tensor:
    """Returns ``rows`` with the ``subclass_of`` the original, and with its gradient."""
    if (subclass := subclass_of(original)) is None:
        return rows
    kind, attributes = subclass
    result = rows if type(rows) is kind else rows.as_subclass(kind)
    vars(result).update(attributes | vars(result))
    return result
