"""Keeps the backward pass of a mean of no terms from producing NaN."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import torch

Count = torch.Tensor | float  # a tensor only on a GPU, where reading it would wait
_HOOKED = "hora.ignore_if_empty"  # a key of a node's metadata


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
    if getattr(node, "communicates", False):  # it also returns the gradients of other ranks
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
