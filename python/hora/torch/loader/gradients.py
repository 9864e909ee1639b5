"""The backward pass of a result of the whole batch, which needs no communication.

Every rank computes the same loss. It passes back the gradient of its own rows or term, multiplied
by the batch size divided by the size of its part. The optimizer multiplies by the inverse, the rank
weight, so the average is the sum of the parts' gradients. A parameter that is used after the call
has the same gradient on all ranks, which the average leaves unchanged.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any

import torch

from hora.errors import UsageError
from hora.torch.loader.results import BatchResults
from hora.torch.operations.autograd import Gradient, differentiable

Count = torch.Tensor | float  # a tensor only on a GPU, where reading it would wait
_HOOKED = "hora.ignore_if_empty"  # a key of a node's metadata


def attach_gradient(
    batch: BatchResults,
    results: Sequence[torch.Tensor],
    sources: Sequence[torch.Tensor],
    select: Callable[[list[torch.Tensor]], Sequence[torch.Tensor]],
) -> list[torch.Tensor]:
    """Returns ``results`` as outputs of ``sources``, which are this rank's tensors.

    ``select`` maps the gradients of the results to those of the sources in one process.
    """
    assert batch.check_weights is not None
    check_weights = batch.check_weights
    nodes = [torch.autograd.graph.get_gradient_edge(each).node for each in sources]
    templates = [(each.shape, each.dtype, each.device) for each in sources]

    def gradient(gradients: list[torch.Tensor]) -> Sequence[torch.Tensor]:
        if len(batch.process_set.ranks) > 1:
            _reject_higher_derivatives(batch.call)
            check_weights(nodes)
        if not batch.size:  # the pass must still reach the parameters, as on the other ranks
            return [torch.zeros(shape, dtype=x, device=y) for shape, x, y in templates]
        return [each * (batch.total / batch.size) for each in select(gradients)]

    def forward() -> tuple[Sequence[torch.Tensor], Gradient]:
        return [each.detach() for each in results], gradient

    return differentiable(forward, sources)


def _reject_higher_derivatives(call: str) -> None:
    if torch.is_grad_enabled():
        raise UsageError(
            f"loader.{call}(with_grad=True): create_graph=True would expose a gradient that lacks "
            "its rank weight. Compute a gradient penalty from this rank's own outputs, and then "
            "pass the penalty to loader.mean or loader.gather"
        )


def ignore_if_empty(value: torch.Tensor, count: Count) -> None:
    """Makes the nodes that have computed a mean of no terms return zeros for a gradient of zero.

    Such a mean divides by 0, so its backward pass would turn a gradient of zero into NaN. The host
    does not know a count on a GPU. To keep all steps fast, only the nodes near ``value`` that have
    at most as many elements get a hook then.
    """
    if isinstance(count, torch.Tensor):
        _add_hook(value.grad_fn, value.numel())
    elif not count:
        _add_hook(value.grad_fn, math.inf)


def _add_hook(node: Any, most_elements: float) -> None:
    """Hooks ``node`` once. The hook in turn hooks the nodes to which it passes small gradients."""
    if node is None or not node.next_functions or node.metadata.get(_HOOKED, -1) >= most_elements:
        return
    node.metadata[_HOOKED] = most_elements
    following = [each for each, _ in node.next_functions]

    def hook(results: Any, arguments: Any) -> tuple[torch.Tensor | None, ...]:
        for each, result in zip(following, results, strict=True):
            if result is not None and result.numel() <= most_elements:
                _add_hook(each, most_elements)
        return _zeros_for_zeros(results, arguments)

    node.register_hook(hook)


def _zeros_for_zeros(
    results: Sequence[torch.Tensor | None], arguments: Sequence[torch.Tensor | None]
) -> tuple[torch.Tensor | None, ...]:
    """Replaces the results of a node by zeros if all of its arguments are zero. Does not wait."""
    given = [each for each in arguments if each is not None]
    if not given or any(each.layout != torch.strided for each in given):
        return tuple(results)
    has_gradient = torch.stack([each.any().to(given[0].device) for each in given]).any()
    return tuple(
        each
        if each is None or each.layout != torch.strided
        else torch.where(has_gradient.to(each.device), each, 0)
        for each in results
    )
