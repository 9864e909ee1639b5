"""Rejects the backward passes whose gradients would cover only this rank's rows."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from hora.errors import UsageError
from hora.torch.divided.gradients.crossings import Exit
from hora.torch.divided.scope import Spans


def check_entrances(roots: list[Any], spans: Spans) -> list[Any]:
    """Returns the nodes up to the calls. Raises if the pass enters one elsewhere than a result."""
    nodes = list(_up_to_crossings(roots))
    if (inner := next(filter(spans.find, nodes), None)) is not None:
        raise UsageError(
            "data_parallel: the loss uses a tensor from inside a divided call that the call has "
            f"not returned (the result of {inner.name()}), so the tensor covers only this rank's "
            "rows. A hook or an attribute, such as model.kl, may hold it. Return it from a "
            "function with the decorator @hvd.data_parallel: as `model.kl` if it depends only on "
            "the weights, as `hvd.batch_mean(model.kl, len(x))` if it is a mean over the rows, and "
            "as `hvd.batch_sum(model.kl)` if it is a sum over them"
        )
    return nodes


def check_inner_pass(roots: list[Any], *, accumulates: bool) -> None:
    """Rejects the passes inside a call whose results would depend on the division."""
    if accumulates:
        raise UsageError(
            "data_parallel: the function calls backward(), whose gradient would cover only this "
            "rank's rows. Return the loss, and call backward() after the divided call. For the "
            "gradient of an input inside the call, use torch.autograd.grad"
        )
    found = (getattr(node, "crossing", None) for node in _up_to_crossings(roots))
    if any(isinstance(each, Exit) and each.is_total for each in found):
        raise UsageError(
            "data_parallel: the function calls torch.autograd.grad through a result of batch_mean "
            "or batch_sum. Return that result, and take its gradient after the divided call"
        )


def _up_to_crossings(roots: list[Any]) -> Iterator[Any]:
    """Yields the nodes of a pass, up to and including the first crossing on each path."""
    nodes, seen = list(roots), {None, *roots}
    for node in nodes:
        yield node
        if not hasattr(node, "crossing"):
            for each, _ in node.next_functions:
                if each not in seen:
                    seen.add(each)
                    nodes.append(each)
