"""Averages the gradients of the leaves inside divided calls that no optimizer reduces.

Those of DDP are already equal at the end of the pass, which ``match_leaves`` finds. FSDP has moved
its gradients to the shards by then.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, MutableMapping, Sequence
from contextlib import contextmanager
from typing import Any
from weakref import WeakValueDictionary

import torch
from torch import nn

from hora import runtime
from hora.core.ops import reset_count
from hora.errors import StallError, UsageError
from hora.process_sets import global_process_set
from hora.torch.divided import optimizers, reports
from hora.torch.divided.balancing.speeds import end_lap
from hora.torch.divided.gradients.crossings import Captured, Pass, as_shared
from hora.torch.divided.gradients.leaf_matching import match_leaves
from hora.torch.operations.autograd import graph_nodes
from hora.torch.operations.averages import Averages, Like
from hora.torch.operations.tensors import PLAIN_TYPES
from hora.torch_patches.dynamo import never_compile
from hora.torch_patches.optimizer_steps import patch_steps

_NAME = "data_parallel.leaves.grad"


def without_optimizer(
    leaves: Sequence[torch.Tensor], reached: set[int] | None = None
) -> list[torch.Tensor]:
    """Returns the leaves that no optimizer of hora reduces over all ranks.

    An optimizer also reduces the other parameters of its model, if the pass reaches it. ``reached``
    has the key of each such optimizer. By default, it is those that hold one of ``leaves``.
    """
    if not (unhooked := optimizers.unhooked(leaves)):
        return []
    others = optimizers.other_parameters(set(map(id, leaves)), reached)
    return [each for each in unhooked if id(each) not in others and not _is_sharded(each)]


def _is_sharded(leaf: torch.Tensor) -> bool:
    """Returns whether the leaf belongs to FSDP or to tensor parallelism."""
    if type(leaf) not in PLAIN_TYPES:
        return type(leaf).__module__.startswith("torch.distributed.")
    is_freed = leaf.layout is torch.strided and not leaf.untyped_storage().nbytes()
    fsdp = sys.modules.get("torch.distributed.fsdp")
    return is_freed or (fsdp is not None and isinstance(leaf, fsdp.FlatParameter))


class PendingLeaves:
    """The leaves whose average is due, which may be those of several passes. Not thread-safe."""

    def __init__(self) -> None:
        self.clear()

    def clear(self) -> None:
        """Forgets the leaves."""
        self._readable: MutableMapping[int, torch.Tensor] = {}
        self._reached: MutableMapping[int, torch.Tensor] = {}
        self._is_due = False
        self._group = reset_count()

    @property
    def is_due(self) -> bool:
        """Whether any rank may have such leaves. All ranks agree on it."""
        return self._is_due and self._group == reset_count()

    def leaves(self) -> list[torch.Tensor]:
        """Returns the leaves that any rank may have reached."""
        return list({**self._readable, **self._reached}.values())

    def hold_weakly(self) -> None:
        """Lets the script delete the leaves before their average."""
        self._readable = WeakValueDictionary(self._readable)
        self._reached = WeakValueDictionary(self._reached)

    def add(self, calls: Sequence[Captured], leaves: Sequence[torch.Tensor]) -> None:
        """Adds the leaves without an optimizer that a pass has reached through these calls."""
        if not (leaves or any(each.has_unreduced for each in calls)):
            return
        if not self.is_due:
            self.clear()
        self._is_due = True
        self._readable.update((id(x), x) for each in calls for x in each.readable)
        self._reached.update((id(x), x) for x in leaves)

    def average(self, current: Pass) -> None:
        """Gives each leaf the gradient of one process. Collective if that is due."""
        readable, reached = list(self._readable.values()), list(self._reached.values())
        is_due = self.is_due
        self.clear()
        if is_due:
            matches = match_leaves([x for x in readable if not _is_sharded(x)], reached)
            _reject_partial_optimizers(matches)
            _average(matches, current)

    def check_step(self, optimizer: torch.optim.Optimizer) -> None:
        """Raises if the optimizer has used a gradient whose average is still due."""
        if self.is_due and hasattr(optimizer, "param_groups"):
            ids = set(map(id, self.leaves()))
            if without_optimizer([x for x in optimizers.parameters_of(optimizer) if id(x) in ids]):
                raise UsageError(
                    f"data_parallel: this {type(optimizer).__name__} has stepped on gradients that "
                    "cover only this rank's rows, because the latest backward() ran inside "
                    "no_sync(). Make the last backward pass of each step outside no_sync()"
                )


deferred = PendingLeaves()


def average_leaves(inputs: Sequence[Any], current: Pass) -> None:
    """Ends an outermost pass. ``inputs`` is the argument of ``backward()``. Collective."""
    leaves = [leaf for each in current.calls for leaf in each.leaves]
    leaves += current.hidden_leaves()
    if inputs:
        requested = {id(getattr(getattr(x, "node", None), "variable", x)) for x in inputs}
        leaves = [each for each in leaves if id(each) in requested]
    unreduced = without_optimizer(leaves, current.optimizers)
    if unreduced or deferred.is_due or any(x.captured.has_unreduced for x in current.owners):
        with naming_the_remedy():
            _end_pass(current.calls, unreduced, current)


def leaves_of(roots: list[Any]) -> list[torch.Tensor]:
    """Returns the leaves of a graph, except for tokens."""
    leaves = (getattr(each, "variable", None) for each in graph_nodes(roots))
    return [each for each in leaves if each is not None and each.numel()]


@contextmanager
def naming_the_remedy() -> Iterator[None]:
    """Returns a context for the collectives that a script may start on some ranks only."""
    try:
        yield
    except StallError as error:
        message = f"{error} {reports.GRADIENT_REMEDY}"
        raise StallError(message, reason=error.reason, ranks=error.ranks) from None


def _end_pass(calls: Sequence[Captured], leaves: Sequence[torch.Tensor], current: Pass) -> None:
    """Averages the leaves of this pass and of the deferred ones, except inside ``no_sync()``."""
    deferred.add(calls, leaves)
    if not deferred.is_due:
        return
    models = (model for each in calls for x in each.ddp_models if (model := x()) is not None)
    if optimizers.is_in_no_sync() or not all(each.require_backward_grad_sync for each in models):
        deferred.hold_weakly()
        patch_steps(_after_step)
    else:
        deferred.average(current)
        if not optimizers.hooked_parameters(of_all_ranks=True):
            end_lap()


def end_nested_pass(calls: Sequence[Captured], current: Pass) -> None:
    """Averages the plain tensors. A checkpoint around the calls passes on their gradients next."""
    if any(each.has_others and each.has_unreduced for each in calls):
        plain = [x for each in calls for x in each.leaves if not isinstance(x, nn.Parameter)]
        readable = [x for each in calls for x in each.readable if not isinstance(x, nn.Parameter)]
        _average(match_leaves(readable, without_optimizer(plain)), current)


@never_compile
def _after_step(optimizer: torch.optim.Optimizer) -> None:
    deferred.check_step(optimizer)


def _reject_partial_optimizers(leaves: Sequence[torch.Tensor]) -> None:
    if not optimizers.hooked_parameters().isdisjoint(map(id, leaves)):
        raise UsageError(
            f"data_parallel: the call divides its rows among all {runtime.size()} ranks, but the "
            "optimizer of its parameters averages over a smaller process set. Remove process_set "
            "from wrap_optimizer"
        )


def _average(leaves: Sequence[torch.Tensor], current: Pass) -> None:
    if not leaves:
        return
    own = [each.grad for each in leaves]
    likes = list(map(Like.of_gradient, leaves))
    means = Averages(_NAME, global_process_set, own, likes, in_place=True).wait()
    with torch.enable_grad():
        results = as_shared(means, own, current)
    for leaf, result in zip(leaves, results, strict=True):
        leaf.grad = result
