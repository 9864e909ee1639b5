"""``batch_mean`` and ``batch_sum``."""

from __future__ import annotations

from typing import Any, TypeVar, cast

import numpy
import torch

from hora.errors import UsageError
from hora.torch.divided.call import Call
from hora.torch.divided.scope import enclosing_span, running_call
from hora.torch.parts.containers import flatten, replace
from hora.torch_patches.dynamo import never_compile

__all__ = ["batch_mean", "batch_sum"]

Value = TypeVar("Value")


@never_compile
def batch_mean(value: Value, count: torch.Tensor | numpy.generic | float) -> Value:
    """Inside a divided call, returns the mean over the whole batch, given that over the part.

    Collective: all ranks must make the same calls, anywhere inside the divided function. The result
    keeps its gradient. Outside a divided call, it is ``value`` itself.

    With ``mask``, the function can only return the result, unless ``pieces=1``.

    Args:
        value: A tensor with the same shape on all ranks, or a container of such tensors. A number
            gives a tensor.
        count: The number of terms in the part's mean, such as its rows or its tokens, or the sum of
            their class weights. A count of 0 contributes nothing, even if the value is NaN.

    Raises:
        UsageError: An activation checkpoint inside the divided call recomputes this call.
    """
    if count is None:
        raise UsageError("batch_mean: count is None. Pass the number of terms in the part's mean")
    return cast(Value, _combine("batch_mean", value, count))


@never_compile
def batch_sum(value: Value) -> Value:
    """Inside a divided call, returns the sum over the whole batch, given that over the part.

    See ``batch_mean``. Integers and booleans are summed exactly, in int64.
    """
    return cast(Value, _combine("batch_sum", value, None))


def _combine(name: str, value: Any, count: Any) -> Any:
    call = running_call()
    if call is not None:
        leaves = [(path, each) for path, each in flatten(value) if each is not None]
        return replace(value, [(path, call.total(name, each, count)) for path, each in leaves])
    if enclosing_span() is not None:
        raise UsageError(
            f"{name}: an activation checkpoint inside a divided call recomputes this call, without "
            f"the other ranks. Call {name} outside the checkpointed function"
        )
    return value if Call.observer is None else Call.observer.undivided_total(name, value, count)
