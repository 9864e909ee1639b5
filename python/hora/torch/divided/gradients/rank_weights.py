"""Rejects a backward pass through a divided call whose gradients would get unequal rank weights.

The gradient convention needs a plain average. ``wrap_loader`` weights the ranks if their parts
differ in size, and so may a script with ``set_weight``.
"""

from __future__ import annotations

import gc
import zlib
from collections.abc import Sequence
from typing import Any

from hora.errors import UsageError
from hora.process_sets import global_process_set
from hora.torch.divided import optimizers
from hora.torch.divided.gradients.crossings import Captured, RankWeights
from hora.torch.operations.autograd import graph_nodes


def current_rank_weights() -> RankWeights:
    """Returns the state of this rank's optimizers."""
    return RankWeights(
        bool(optimizers.rank_weights()), optimizers.has_wrapped_loader(), optimizers.weights_set()
    )


def check_rank_weights(roots: Sequence[Any], calls: Sequence[Captured], accumulates: bool) -> None:
    """Raises if the pass reaches an optimizer with unequal weights. Collective if any may have one.

    The latest of ``calls`` decides that, because a dropped optimizer may exist on some ranks only.
    """
    at_call = calls[-1].rank_weights
    had_weights = at_call.has_weight and (accumulates or at_call.has_loader)
    if not had_weights and at_call.weights_set == optimizers.weights_set():
        return
    if not _reaches_unequal_weights(roots, calls, accumulates):
        return
    gc.collect()  # the weights of a dropped optimizer do not count
    if _reaches_unequal_weights(roots, calls, accumulates):
        raise UsageError(
            "data_parallel: the gradient of a divided call needs equal rank weights, but those of "
            "the optimizer differ, because wrap_loader has divided this batch unequally or the "
            "script has called set_weight(). Remove wrap_loader and set_weight(), and pass the "
            "whole batch to the call. To keep wrap_loader, call model.module instead"
        )


def _reaches_unequal_weights(
    roots: Sequence[Any], calls: Sequence[Captured], accumulates: bool
) -> bool:
    weighted = optimizers.rank_weights() if accumulates or optimizers.has_wrapped_loader() else []
    held = {id(parameter) for _, each in weighted for parameter in each}
    reached = (id(getattr(each, "variable", None)) for each in graph_nodes(roots))
    digest = zlib.crc32(repr(sorted({weight or 0.0 for weight, _ in weighted})).encode())
    has_hidden_leaves = any(each.has_checkpoint for each in calls)
    own = [has_hidden_leaves or not held.isdisjoint(reached), digest, -digest]
    is_reached, largest, smallest = optimizers.allreduce_max(
        own, global_process_set, "data_parallel.weights"
    )
    return bool(is_reached) and largest != -smallest
