"""The ``torch.ops.c10d`` operators, and the conversion between their arguments and a method's."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import torch
from torch._C import _distributed_c10d as c10d
from torch.utils._pytree import tree_leaves

from hora.torch.distributed.methods import METHODS

_MILLISECOND = timedelta(milliseconds=1)
# The operator arguments that a method takes as attributes of its options.
_OPTION_NAMES = {
    "reduce_op": "reduceOp",
    "timeout": "timeout",
    "async_op": "asyncOp",
    "root_rank": "rootRank",
    "root_tensor": "rootTensor",
}
# The other arguments that a method does not take. A barrier's "tensor" only selects the device.
_OPERATOR_ONLY = ("process_group", "sparse_indices", "tensor", "device_ids")


@dataclass(frozen=True)
class Operator:
    """An operator and the class of the options that its process group method takes last."""

    name: str
    options: type | None

    @functools.cached_property
    def overload(self) -> Any:
        """The callable operator."""
        return getattr(torch.ops.c10d, self.name).default

    @functools.cached_property
    def _names(self) -> list[str]:
        return [argument.name for argument in self.overload._schema.arguments]

    @functools.cached_property
    def _operand_names(self) -> list[str]:
        return [name for name in self._names if name not in (*self._option_names, *_OPERATOR_ONLY)]

    @functools.cached_property
    def _option_names(self) -> list[str]:
        return [name for name in self._names if name in _OPTION_NAMES and self.options]

    def group_in(self, arguments: Sequence[Any]) -> Any:
        """Returns the process group among the operator's ``arguments``."""
        return c10d.ProcessGroup.unbox(arguments[self._names.index("process_group")])

    def with_group(self, arguments: Sequence[Any], group: Any) -> list[Any]:
        """Returns the operator's ``arguments`` with another process group."""
        index = self._names.index("process_group")
        return [*arguments[:index], group.boxed(), *arguments[index + 1 :]]

    def to_operator(self, group: Any, args: Sequence[Any], box: Callable[[Any], Any]) -> list[Any]:
        """Converts a method's ``args`` to the operator's. ``box`` converts a ``ReduceOp``."""
        named = dict(zip(self._operand_names, args, strict=False))
        named |= {name: getattr(args[-1], _OPTION_NAMES[name]) for name in self._option_names}
        named |= {"process_group": group.boxed(), "sparse_indices": None, "device_ids": []}
        if "tensor" in self._names:
            named["tensor"] = torch.empty(1, dtype=torch.uint8, device="cpu")
        if "reduce_op" in named:
            named["reduce_op"] = box(named["reduce_op"])
        if "timeout" in named:
            named["timeout"] //= _MILLISECOND
        return [named[name] for name in self._names]

    def to_method(self, arguments: Sequence[Any], unbox: Callable[[Any], Any]) -> list[Any]:
        """Converts the operator's ``arguments`` to a method's. ``unbox`` returns a ``ReduceOp``."""
        named = dict(zip(self._names, arguments, strict=False))  # trailing defaults are omitted
        if "reduce_op" in named:
            named["reduce_op"] = unbox(named["reduce_op"])
        if "timeout" in named:
            named["timeout"] *= _MILLISECOND
        operands = [named[name] for name in self._operand_names]
        if self.options is None:
            return operands
        options = self.options()
        for name in named.keys() & self._option_names:
            setattr(options, _OPTION_NAMES[name], named[name])
        return [*operands, options]

    def result(self, arguments: Sequence[Any], work: Any) -> Any:
        """Returns what the operator returns: the boxed ``work``, for some after the outputs."""
        return (arguments[0], work) if len(self.overload._schema.returns) > 1 else work


def awaited_tensors(arguments: Sequence[Any]) -> list[torch.Tensor]:
    """Returns the tensors through which ``wait_tensor`` finds an operator's work.

    These are the outputs, or the inputs on a rank that has no outputs.
    """
    tensors: list[torch.Tensor] = tree_leaves(arguments[0]) or tree_leaves(arguments[1])
    return tensors


# By the name of the process group method.
OPERATORS = {
    name: Operator(method.operator or f"{method.names[0]}_", method.options)
    for name, method in METHODS.items()
}
