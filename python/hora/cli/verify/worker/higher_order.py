"""Runs higher-order operators, such as ``torch.cond``, as ordinary Python code.

Their own backward passes need ``torch.compile``, which the worker turns off, and their functions
would run outside of the mode that replaces random numbers.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch.utils._pytree import tree_map

from hora.cli.verify.worker.session import Session, patch

Function = Callable[..., Any]
Values = Sequence[Any]


def install(_session: Session) -> None:
    """Patches the call of all higher-order operators."""
    patch(torch._ops.HigherOrderOperator, "__call__")(call)


def call(original: Function, operator: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Runs an operator. One without an equivalent here runs as usual."""
    if equivalent := _EQUIVALENTS.get(operator.name()):
        return equivalent(*args, **kwargs)
    if operator.name() == "flex_attention":  # this kernel consists of differentiable operators
        return operator.py_kernels[torch.DispatchKey.CompositeExplicitAutograd](*args, **kwargs)
    return original(operator, *args, **kwargs)


def _cond(predicate: Any, if_true: Function, if_false: Function, operands: Values) -> Any:
    return (if_true if predicate else if_false)(*operands)


def _while_loop(condition: Function, body: Function, state: Values, more: Values, **_: Any) -> Any:
    while condition(*state, *more):
        state = body(*state, *more)
    return tuple(state)


def _scan(
    combine: Function, state: Values, inputs: Values, more: Values = (), **kwargs: Any
) -> Any:
    more, rows = kwargs.get("additional_inputs", more), []
    for row in zip(*inputs, strict=True):
        results = combine(*state, *row, *more)
        state = results[: len(state)]
        rows.append(results[len(state) :])
    return [*state, *_stacked(rows)]


def _map(function: Function, inputs: Values, more: Values, **_: Any) -> Any:
    return _stacked([function(*row, *more) for row in zip(*inputs, strict=True)])


def _stacked(rows: Values) -> Any:
    """Stacks the corresponding tensors of several nested results."""
    return tree_map(lambda *each: None if each[0] is None else torch.stack(each), *rows)


_EQUIVALENTS: dict[str, Function] = {
    "cond": _cond,
    "map_impl": _map,
    "scan": _scan,
    "while_loop": _while_loop,
}
