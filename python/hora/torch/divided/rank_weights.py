"""Rejects a backward pass through a divided call whose gradients would get unequal rank weights.

The gradient convention needs a plain average. ``wrap_loader`` weights the ranks if their parts
differ in size, and so may a script with ``set_weight``.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Sequence
from typing import Any

from hora.errors import UsageError
from hora.process_sets import global_process_set
from hora.torch.divided.crossings import Owner
from hora.torch.operations.autograd import graph_nodes
from hora.torch.optimizer.reducer.tracked_parameters import TrackedParameters
from hora.torch.optimizer.replica_check import allreduce_max


def has_wrapped_loader() -> bool:
    """Returns whether an optimizer trains on the parts of ``wrap_loader``.

    The ranks' losses, and thus their gradients of a call's results, may then differ.
    """
    return any(each.has_loader for each in TrackedParameters.instances)


def check_rank_weights(roots: Sequence[Any], owners: Iterable[Owner]) -> None:
    """Raises if the pass reaches an optimizer with unequal weights. Collective if any has one."""
    weighted = [x for x in TrackedParameters.instances if x.weight is not None and not x.set_id]
    if not weighted:
        return
    held = {id(parameter) for each in weighted for parameter in each.parameters}
    reached = (id(getattr(each, "variable", None)) for each in graph_nodes(roots))
    digest = zlib.crc32(repr(sorted({each.weight or 0.0 for each in weighted})).encode())
    has_hidden_leaves = any(each.captured.has_checkpoint for each in owners)
    own = [has_hidden_leaves or not held.isdisjoint(reached), digest, -digest]
    is_reached, largest, smallest = allreduce_max(own, global_process_set, "data_parallel.weights")
    if is_reached and largest != -smallest:
        raise UsageError(
            "data_parallel: the gradient of a divided call needs equal rank weights, but those of "
            "the optimizer differ, because wrap_loader has divided this batch unequally or the "
            "script has called set_weight(). Remove wrap_loader and set_weight(), and pass the "
            "whole batch to the call. To keep wrap_loader, call model.module instead"
        )
