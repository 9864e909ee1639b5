"""The overloads and keyword names of the methods of PyTorch's ``ProcessGroup``."""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Any, NamedTuple

import torch
from torch._C import _distributed_c10d as c10d


class _Form(NamedTuple):
    """The long form of a method: its operands, followed by an options object."""

    options: type
    operands: dict[str, int]  # name -> depth: 0 for a tensor, 1 for a list, 2 for a list of lists
    short: tuple[str, ...] = ("timeout",)  # the arguments that may replace the options


_TENSORS = {"tensors": 1}
_SINGLE = {"output": 0, "input": 0}
_LISTS = {"output": 1, "input": 1}
_GATHERED = {"output": 2, "input": 1}
_SCATTERED = {"output": 1, "input": 2}
_SPLITS = {"output_split_sizes": 0, "input_split_sizes": 0}
_OP, _ROOT = ("op", "timeout"), ("root", "timeout")
_FORMS = {
    "allreduce": _Form(c10d.AllreduceOptions, _TENSORS, _OP),
    "allreduce_coalesced": _Form(c10d.AllreduceCoalescedOptions, _TENSORS, _OP),
    "reduce": _Form(c10d.ReduceOptions, _TENSORS, ("root", *_OP)),
    "broadcast": _Form(c10d.BroadcastOptions, _TENSORS, _ROOT),
    "allgather": _Form(c10d.AllgatherOptions, _GATHERED),
    "allgather_coalesced": _Form(c10d.AllgatherOptions, _GATHERED),
    "all_gather_single": _Form(c10d.AllgatherOptions, _SINGLE),
    "all_gather_single_coalesced": _Form(c10d.AllgatherOptions, _LISTS),
    "reduce_scatter": _Form(c10d.ReduceScatterOptions, _SCATTERED, _OP),
    "reduce_scatter_single": _Form(c10d.ReduceScatterOptions, _SINGLE, _OP),
    "reduce_scatter_single_coalesced": _Form(c10d.ReduceScatterOptions, _LISTS, _OP),
    "alltoall": _Form(c10d.AllToAllOptions, _LISTS),
    "all_to_all_single": _Form(c10d.AllToAllOptions, _SINGLE | _SPLITS),
    "gather": _Form(c10d.GatherOptions, _GATHERED, _ROOT),
    "gather_single": _Form(c10d.GatherOptions, _SINGLE, _ROOT),
    "scatter": _Form(c10d.ScatterOptions, _SCATTERED, _ROOT),
    "barrier": _Form(c10d.BarrierOptions, {}),
}
# The methods that take tensors, under the names of all supported PyTorch versions.
TENSOR_METHODS = (
    "allreduce", "allreduce_coalesced", "reduce", "broadcast", "gather", "gather_single",
    "gather_into_tensor", "scatter", "allgather", "allgather_coalesced", "all_gather_single",
    "_allgather_base", "all_gather_single_coalesced", "allgather_into_tensor_coalesced",
    "reduce_scatter", "reduce_scatter_single", "_reduce_scatter_base",
    "reduce_scatter_single_coalesced", "reduce_scatter_tensor_coalesced", "alltoall",
    "all_to_all_single", "alltoall_base", "send", "recv", "recv_anysource",
)  # fmt: skip
_SEQUENCES = (list, tuple)
_FIELDS = {"op": "reduceOp", "root": "rootRank", "timeout": "timeout"}
# PyTorch's overloads use several keywords for the same operand.
_SUFFIXES = ("s", "_tensor", "_tensors", "Tensor", "Tensors", "_list", "_lists")
_OPERAND_OF = {"tensor": "tensors"} | {
    name + suffix: name for name in _SINGLE for suffix in _SUFFIXES
}
# The types of the first argument of a call that is already in the long form.
_FIRST_TYPES = {
    method: list if next(iter(form.operands.values()), 0) else object
    for method, form in _FORMS.items()
}


def long_form(method: str, given: tuple[Any, ...], named: dict[str, Any]) -> tuple[Any, ...]:
    """Returns the arguments of the long form, for a call of any overload of ``method``.

    ``given`` has the positional arguments, with None for those that the caller omitted.
    """
    form = _FORMS[method]
    is_long = type(given[-1]) is form.options and isinstance(given[0], _FIRST_TYPES[method])
    if is_long and not named:
        return given
    named = {_OPERAND_OF.get(keyword, keyword): value for keyword, value in named.items()}
    operands = []
    for (name, depth), value in zip(form.operands.items(), given, strict=False):
        operand = named.pop(name, value)
        if operand is None:
            raise TypeError(f"{method}() is missing the argument '{name}'")
        operands.append(_nested(operand, depth))
    return (*operands, _options(method, given[len(operands) :], named))


def tensors_in(operand: Any) -> list[torch.Tensor]:
    """Returns the tensors of a tensor, a list, or a list of lists."""
    if not isinstance(operand, _SEQUENCES):
        return [operand]
    if operand and isinstance(operand[0], _SEQUENCES):
        return [tensor for item in operand for tensor in item]
    return list(operand)


def first_tensor(arguments: Iterable[Any]) -> torch.Tensor | None:
    """Returns the first tensor in the arguments of any overload, or None."""
    for argument in arguments:
        found = first_tensor(argument) if isinstance(argument, _SEQUENCES) else argument
        if isinstance(found, torch.Tensor):
            return found
    return None


def outputs_of(method: str, arguments: tuple[Any, ...]) -> list[torch.Tensor]:
    """Returns the tensors that a call in the long form writes."""
    return [] if method == "barrier" else tensors_in(arguments[0])


def inputs_of(method: str, arguments: tuple[Any, ...]) -> list[torch.Tensor]:
    """Returns the tensors that a call in the long form reads."""
    has_input = method in _FORMS and "input" in _FORMS[method].operands
    return tensors_in(arguments[1]) if has_input else outputs_of(method, arguments)


def gloo_value(method: str, outputs: list[torch.Tensor], size: int) -> list[Any]:
    """Arranges the ``outputs`` of a call on ``size`` ranks like the value of Gloo's future."""
    if method == "all_gather_single" and outputs[0].dim() > 0:
        return list(outputs[0].detach().chunk(size))
    if method == "all_gather_single_coalesced" and all(output.dim() > 0 for output in outputs):
        chunks = [output.detach().chunk(size) for output in outputs]
        lists = [list(of_rank) for of_rank in zip(*chunks, strict=False)]
    elif method in ("allgather", "allgather_coalesced") and outputs:
        # An allgather of n inputs has n lists of n * size outputs.
        count = math.isqrt(len(outputs) // size) if method == "allgather" else size
        length = len(outputs) // count
        lists = [outputs[begin : begin + length] for begin in range(0, len(outputs), length)]
    else:
        return outputs
    return lists[0] if len(lists) == 1 else lists


def _nested(operand: Any, depth: int) -> Any:
    if depth == 0:
        return operand
    items = [operand] if isinstance(operand, torch.Tensor) else list(operand)
    return [items] if depth == 2 and items and isinstance(items[0], torch.Tensor) else items


def _options(method: str, given: tuple[Any, ...], named: dict[str, Any]) -> Any:
    form = _FORMS[method]
    if hasattr(given[0], "asyncOp") and len(given) == 1 and not named:
        return given[0]
    values = {k: v for k, v in zip(form.short, given, strict=False) if v is not None}
    if len(given) > len(form.short) or not named.keys() <= set(form.short) - values.keys():
        raise TypeError(
            f"{method}() takes {', '.join([*form.operands, 'opts'])}, or "
            f"{', '.join(form.short)} in place of opts; got the keywords {sorted(named)}"
        )
    options = form.options()
    for name, value in (values | named).items():
        if value is not None:
            setattr(options, _FIELDS[name], value)
    return options
