"""Rejects a request for the gradient of a result from which the function has computed another.

The gradient of ``logits`` enters the call at its own crossing, and reaches the rows of ``features``
inside the call. It never passes the joined ``features`` that the script holds.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import torch
from torch.autograd.graph import GradientEdge, get_gradient_edge

from hora.errors import UsageError

_Edge = tuple[int, int]  # identifies an output of a node without keeping the node alive


class WatchedResult:
    """The joined tensors of one result, and the tensors that the function has returned for it."""

    def __init__(
        self, name: str, joined: Sequence[torch.Tensor], returned: Iterable[torch.Tensor]
    ) -> None:
        self._name = name
        self._tensors = list(map(weakref.ref, joined))
        self._hooks = list(map(_hooks_of, joined))
        self._nodes = {_key_of(get_gradient_edge(each).node, 0) for each in joined}
        self._returned = {_key_of(*get_gradient_edge(each)[:2]) for each in returned}

    def check(self, roots: Sequence[Any], inputs: Sequence[Any], *, accumulates: bool) -> None:
        """Raises if the script would see an incomplete gradient in this pass."""
        if self._is_requested(inputs, accumulates) and self._is_bypassed(roots):
            raise UsageError(
                f"data_parallel: the script asks for the gradient of {self._name}, with "
                "torch.autograd.grad, retain_grad() or a hook. The function has computed another "
                "result from it, and that path would be missing from the gradient. Divide the two "
                "stages separately, as in features = hvd.data_parallel(model.body)(x) and logits = "
                "hvd.data_parallel(model.head)(features), or call model.module(x)"
            )

    def _is_requested(self, inputs: Sequence[Any], accumulates: bool) -> bool:
        tensors = (each() for each in self._tensors)
        retains = accumulates and any(x is not None and x.retains_grad for x in tensors)
        nodes = (x.node if isinstance(x, GradientEdge) else x.grad_fn for x in inputs)
        return retains or any(self._hooks) or any(map(self._is_own, filter(None, nodes)))

    def _is_own(self, node: Any) -> bool:
        return _key_of(node, 0) in self._nodes

    def _is_bypassed(self, roots: Sequence[Any]) -> bool:
        nodes, seen = list(roots), {None, *roots}
        for node in nodes:
            is_own = self._is_own(node)
            if is_own and len(self._tensors) == 1:
                continue
            for each, number in node.next_functions:
                if each is not None and not is_own and _key_of(each, number) in self._returned:
                    return True
                if each not in seen:
                    seen.add(each)
                    nodes.append(each)
        return False


def _hooks_of(tensor: torch.Tensor) -> Mapping[int, Any]:
    """Returns the mapping to which ``register_hook`` adds. The hooks outlive the tensor."""
    handle = tensor.register_hook(id)  # type: ignore[no-untyped-call]
    hooks: Mapping[int, Any] = handle.hooks_dict_ref()
    handle.remove()
    return hooks


def _key_of(node: Any, number: int) -> _Edge:
    leaf = getattr(node, "variable", None)
    return (node._sequence_nr(), number) if leaf is None else (id(leaf), -1)
