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
    suspects = list(filter(spans.find, nodes))
    if suspects and (inner := _confirmed(suspects, nodes)) is not None:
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


def _confirmed(suspects: list[Any], nodes: list[Any]) -> Any:
    """Returns a node of a call, given those whose sequence numbers lie within one, or None.

    Each thread numbers its nodes from 0. If a suspect shares its number with another node inside a
    call, the numbers prove nothing, and only the nodes that the results reach count.
    """
    exits = [each for each in nodes if isinstance(getattr(each, "crossing", None), Exit)]
    roots = [each for node in exits for each, _ in node.next_functions if each is not None]
    inside = set(_up_to_crossings(roots, through=Exit))
    numbers = {each._sequence_nr() for each in inside}
    if any(each not in inside and each._sequence_nr() in numbers for each in suspects):
        return next(filter(inside.__contains__, suspects), None)
    return suspects[0]


def _up_to_crossings(roots: list[Any], through: type[Exit] | tuple[()] = ()) -> Iterator[Any]:
    """Yields the nodes of a pass, up to the first crossing of another class than ``through``."""
    nodes, seen = list(roots), {None, *roots}
    for node in nodes:
        yield node
        if not hasattr(node, "crossing") or isinstance(node.crossing, through):
            for each, _ in node.next_functions:
                if each not in seen:
                    seen.add(each)
                    nodes.append(each)
