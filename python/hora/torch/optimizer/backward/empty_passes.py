"""Backward passes that reach no parameter of a wrapped optimizer.

Such a pass may replace one that the other ranks make, as with a constant loss, or be unrelated to
the training. The rank cannot tell which, so it must not wait for the others. Instead, it is *late*:
in ``step()`` or a similar call, it takes part in one further round for each of these passes.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch
from torch import nn

from hora._internal.script_warnings import warn
from hora.process_sets import ProcessSet
from hora.torch.operations.autograd import graph_nodes
from hora.torch.optimizer.backward.extra_gradients import ExtraGradients, average_gradients
from hora.torch.optimizer.reducer.phase import Phase
from hora.torch.optimizer.reducer.reducer import GradientReducer
from hora.torch.optimizer.replica_check import allreduce_max


class EmptyPasses:
    """The empty passes of one optimizer's step on this rank. Not thread-safe.

    The script may clip the gradients before the late round, which needs the values that the passes
    have left. After a constant loss, this class therefore copies the gradients, if there are any.

    Attributes:
        count: The number of rounds in which this rank may take part late.
        follows_constant: One of the passes had a constant loss, so the copies are current.
    """

    def __init__(self) -> None:
        self.count = 0
        self.follows_constant = False
        self._weight: float | None = None  # during the first pass
        self._copies: list[tuple[torch.Tensor, torch.Tensor, torch.Tensor]] = []

    def add(self, weight: float | None) -> None:
        """Records an empty pass, during which the optimizer has this weight."""
        if not self.count:
            self._weight = weight
        self.count += 1

    def replace_pass(self, weight: float | None) -> None:
        """Records a late round, in which the optimizer has had this weight."""
        if self.count and weight != self._weight:
            warn(
                "backward(): a pass on this rank has reached no parameter, and the rank's weight "
                "has changed before the step, so the accumulated gradients have wrong weights. "
                "Call optimizer.synchronize() on all ranks after each backward()",
                RuntimeWarning,
            )
        self.count = max(self.count - 1, 0)

    def clear(self) -> None:
        """Forgets the passes."""
        self.count = 0
        self.drop_copies()

    def drop_copies(self) -> None:
        """Frees the copies, and makes no new ones until the next constant loss."""
        self.follows_constant = False
        self._copies = []

    def copy_gradients(self, reducer: GradientReducer, extra: ExtraGradients) -> None:
        """Copies the gradients, except for those that the last step has applied."""
        self._copies = []
        if reducer.phase is not Phase.IDLE or reducer.has_changed_gradients():
            parameters = [*reducer.parameters, *extra.without_optimizer()]
            self._copies = [
                (each, each.grad, each.grad.detach().clone())
                for each in parameters
                if each.grad is not None
            ]

    def has_results(self, reducer: GradientReducer) -> bool:
        """Returns False if the script has changed reduced gradients of which there is no copy."""
        return self.follows_constant or not (reducer.is_reduced and reducer.has_changed_gradients())

    def before_late_round(self, reducer: GradientReducer) -> None:
        """Undoes the script's changes to the gradients since the last pass."""
        copies = self._copies
        self.drop_copies()
        with torch.no_grad():
            for parameter, gradient, values in copies:
                parameter.grad = gradient.copy_(values)
        if copies:
            reducer.accept_changes()


def is_constant(losses: Iterable[Any]) -> bool:
    """Returns whether the losses depend only on single numbers that are not parameters."""
    tensors = [each for each in losses if isinstance(each, torch.Tensor)]
    if not tensors or not all(_is_number(each) for each in tensors if each.grad_fn is None):
        return False
    # The search ends early, because a model's last layer is near its loss.
    nodes = graph_nodes(each.grad_fn for each in tensors if each.grad_fn is not None)
    return all(each.next_functions or _is_number(getattr(each, "variable", None)) for each in nodes)


def _is_number(leaf: torch.Tensor | None) -> bool:
    return leaf is not None and leaf.numel() == 1 and not isinstance(leaf, nn.Parameter)


def update_late_ranks(
    reducer: GradientReducer, extra: ExtraGradients, process_set: ProcessSet, *, is_late: bool
) -> None:
    """Gives the late ranks the gradients of the others, which may have clipped them. Collective."""
    name = f"{reducer.prefix}late ranks"
    if any(allreduce_max([not reducer.is_reduced], process_set, name)):  # a reduction follows
        return
    held = dict(zip(reducer.names, reducer.parameters, strict=True))
    for parameter in held.values() if is_late else ():
        parameter.grad = None
    own = {each: each.grad for each in held.values() if each.grad is not None}
    own |= {} if is_late else extra.without_optimizer()
    parameters = extra.other_parameters | held
    means = average_gradients(
        parameters, own, reducer, process_set, "late", weight=float(not is_late)
    )
    for parameter, mean in means:
        parameter.grad = mean
    reducer.accept_changes()
