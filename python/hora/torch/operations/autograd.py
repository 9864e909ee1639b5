"""Autograd support for the blocking collectives.

The gradient of a collective is itself a collective, so every rank must run the backward pass. That
collective has the forward operation's name plus ".grad", so ranks may compute gradients in any
order. As in Horovod, the gradient of a ``Sum`` is the sum of all ranks' gradients, as if the losses
were added. The gradients of allgather and broadcast are averaged, as if the losses were averaged.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Any, NoReturn

import torch

from hora.core.ops import ReduceOp
from hora.errors import UsageError
from hora.torch.operations.submission import start_group
from hora.torch.operations.validation import Options, op_label

__all__ = ["Gradient", "differentiable", "linear_grad_or_error", "needs_grad"]

Gradient = Callable[[list[torch.Tensor]], Sequence[torch.Tensor]]
# Also takes the name for the collective of the backward pass.
_NamedGradient = Callable[[str, list[torch.Tensor]], Sequence[torch.Tensor]]
_Forward = Callable[[], tuple[Sequence[torch.Tensor], Gradient]]


class _Collective(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, forward: _Forward, *tensors: torch.Tensor) -> tuple[torch.Tensor, ...]:
        results, ctx.gradient = forward()
        ctx.communicates = True  # see ignore_if_empty
        return tuple(results)

    @staticmethod
    def backward(ctx: Any, *gradients: torch.Tensor) -> tuple[torch.Tensor | None, ...]:
        # With create_graph=True, autograd records this call, which gives higher derivatives.
        return None, *ctx.gradient(list(gradients))


def needs_grad(*tensors: torch.Tensor) -> bool:
    """Returns whether autograd records operations on any of the tensors."""
    for tensor in tensors:
        if getattr(tensor, "requires_grad", False):
            return torch.is_grad_enabled()
    return False


def graph_nodes(roots: Iterable[Any]) -> Iterator[Any]:
    """Yields ``roots`` and the nodes that a backward pass from them reaches, breadth first."""
    nodes = list(roots)
    seen = set(nodes)
    for node in nodes:
        yield node
        found = {each for each, _ in node.next_functions if each is not None} - seen
        seen |= found
        nodes += found


def differentiable(forward: _Forward, tensors: Sequence[torch.Tensor]) -> list[torch.Tensor]:
    """Runs ``forward`` and records its results in the autograd graph as outputs of ``tensors``.

    ``forward`` returns the new tensors and a function that maps their gradients to input gradients.
    """
    return list(_Collective.apply(forward, *tensors))  # type: ignore[no-untyped-call,unused-ignore]


def run_differentiable(
    name: str | None, group: list[torch.Tensor], options: Options, gradient: _NamedGradient
) -> list[torch.Tensor]:
    """Runs an operation with one new tensor per input, and records it if autograd needs that."""
    if not needs_grad(*group):
        return start_group(name, group, options, blocking=True).wait()

    def forward() -> tuple[list[torch.Tensor], Gradient]:
        handle = start_group(name, group, options, blocking=True)
        backward = partial(gradient, f"{handle.name}.grad")
        return handle.wait(), linear_grad_or_error(options, backward)

    return differentiable(forward, group)


def linear_grad_or_error(options: Options, gradient: Gradient) -> Gradient:
    """Returns ``gradient`` for Sum and Average, else a function that raises in backward."""
    if options.reduce_op in (ReduceOp.AVERAGE, ReduceOp.SUM):
        return gradient
    return lambda _: raise_no_gradient(op_label(options.kind, None), options.reduce_op)


def raise_no_gradient(label: str, op: int) -> NoReturn:
    """Raises the ``UsageError`` for a backward pass through a reduction that is not linear."""
    raise UsageError(
        f"{label} with op={ReduceOp(op).name.title()} has no gradient; pass tensor.detach() if "
        "none is needed"
    )
