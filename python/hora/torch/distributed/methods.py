"""The methods of PyTorch's ``ProcessGroup``: their names, overloads and operators.

The group's methods, their routing by device and their operator kernels are derived from
``METHODS``. call_plan.cc translates each method into an operation of the engine.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Any, NamedTuple

import torch
from torch._C import _distributed_c10d as c10d


class Method(NamedTuple):
    """A method in its long form, which takes the operands followed by an options object."""

    name: str
    operands: dict[str, int]  # name -> depth: 0 for a tensor, 1 for a list, 2 for a list of lists
    options: Any = None  # the class of the options; None if the method takes plain arguments
    short: tuple[str, ...] = ("timeout",)  # the arguments that may replace the options
    old_name: str = ""  # before PyTorch renamed the method; a group has both names
    operator: str = ""  # in ``torch.ops.c10d``; by default the original name followed by "_"
    event: str = ""  # Gloo's profiler event; by default the method's family in call_plan.cc
    op_type: str = ""  # the member of PyTorch's ``OpType``; by default the name in capitals

    @property
    def names(self) -> tuple[str, ...]:
        """The names of the method in all supported PyTorch versions, the original one first."""
        return (self.old_name, self.name) if self.old_name else (self.name,)

    @property
    def is_in_place(self) -> bool:
        """Whether the method has no input other than its output."""
        return "input" not in self.operands


_TENSORS = {"tensors": 1}
_SINGLE = {"output": 0, "input": 0}
_LISTS = {"output": 1, "input": 1}
_GATHERED = {"output": 2, "input": 1}
_SCATTERED = {"output": 1, "input": 2}
_SPLIT = _SINGLE | {"output_split_sizes": 0, "input_split_sizes": 0}
_OP = ("op", "timeout")
_ROOT = ("root", "timeout")
METHODS = {method.name: method for method in (
    Method("allreduce", _TENSORS, c10d.AllreduceOptions, _OP),
    Method("allreduce_coalesced", _TENSORS, c10d.AllreduceCoalescedOptions, _OP),
    Method("reduce", _TENSORS, c10d.ReduceOptions, ("root", *_OP)),
    Method("broadcast", _TENSORS, c10d.BroadcastOptions, _ROOT),
    Method("allgather", _GATHERED, c10d.AllgatherOptions),
    Method("allgather_coalesced", _GATHERED, c10d.AllgatherOptions),
    Method("all_gather_single", _SINGLE, c10d.AllgatherOptions, old_name="_allgather_base",
           op_type="_ALLGATHER_BASE"),
    Method("all_gather_single_coalesced", _LISTS, c10d.AllgatherOptions,
           old_name="allgather_into_tensor_coalesced"),
    Method("reduce_scatter", _SCATTERED, c10d.ReduceScatterOptions, _OP),
    Method("reduce_scatter_single", _SINGLE, c10d.ReduceScatterOptions, _OP,
           old_name="_reduce_scatter_base", op_type="_REDUCE_SCATTER_BASE"),
    Method("reduce_scatter_single_coalesced", _LISTS, c10d.ReduceScatterOptions, _OP,
           old_name="reduce_scatter_tensor_coalesced"),
    Method("alltoall", _LISTS, c10d.AllToAllOptions),
    Method("all_to_all_single", _SPLIT, c10d.AllToAllOptions, old_name="alltoall_base",
           op_type="ALLTOALL_BASE"),
    Method("gather", _GATHERED, c10d.GatherOptions, _ROOT),
    Method("gather_single", _SINGLE, c10d.GatherOptions, _ROOT, old_name="gather_into_tensor"),
    Method("scatter", _SCATTERED, c10d.ScatterOptions, _ROOT),
    Method("barrier", {}, c10d.BarrierOptions, operator="barrier"),
    Method("monitored_barrier", {}),
    Method("send", _TENSORS, operator="send"),
    Method("recv", _TENSORS),
    Method("recv_anysource", _TENSORS, operator="recv_any_source_", event="recvAnySource",
           op_type="RECVANYSOURCE"),
)}  # fmt: skip
TENSOR_METHODS = tuple(name for each in METHODS.values() if each.operands for name in each.names)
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
    for method, form in METHODS.items()
}


def long_form(method: str, given: tuple[Any, ...], named: dict[str, Any]) -> tuple[Any, ...]:
    """Returns the arguments of the long form, for a call of any overload of ``method``.

    ``given`` has the positional arguments, with None for those that the caller omitted.
    """
    form = METHODS[method]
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
    is_in_place = METHODS[method].is_in_place
    return outputs_of(method, arguments) if is_in_place else tensors_in(arguments[1])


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
    form = METHODS[method]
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
