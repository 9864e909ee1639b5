"""Compares parameters across the ranks, for the ``DivergenceWarning`` of every framework."""

from __future__ import annotations

import functools
import warnings
import zlib
from collections.abc import Callable, Sequence
from typing import Any

from hora.core.ops import JoinWatcher
from hora.errors import DivergenceWarning
from hora.frameworks.objects import allreduce_max
from hora.process_sets import ProcessSet, rank_in_set

_MAX_LISTED_RANKS = 8


class ArrayReplicaCheck:
    """Compares the weights of a Keras optimizer after its steps 1, 2, 4, 8 and so on.

    The comparison is a part of the following step, so a script may broadcast after its first step.
    Each rank sends ``is_due`` with its gradients, and the ranks compare according to the reduced
    value. Their step counts therefore need not agree.

    Attributes:
        is_paused: Whether steps are not counted, because a broadcast is still to come.
    """

    def __init__(self, process_set: ProcessSet) -> None:
        self.is_paused = False
        self._process_set = process_set
        self._joins = JoinWatcher(process_set)
        self._steps: dict[int, int] = {}
        self._warnings_before = DivergenceWarning.issued

    def is_due(self, key: int) -> bool:
        """Counts a step of the variables that ``key`` identifies. Returns whether to compare."""
        if self._joins.poll() or self.is_paused:
            self._steps.clear()
        steps = self._steps.get(key, 0)
        self._steps[key] = steps + 1
        return steps.bit_count() == 1

    def compare(self, names: Sequence[str], arrays: Sequence[Any]) -> None:
        """Warns once if the NumPy arrays differ between the ranks. Collective."""
        difference = find_difference(names, arrays, self._process_set)
        if difference and DivergenceWarning.issued == self._warnings_before:
            warnings.warn(
                f"DistributedOptimizer: the ranks train different models: {difference}. Pass "
                "hvd.callbacks.BroadcastGlobalVariablesCallback(0) to fit, or broadcast the "
                "variables in a custom loop, also after join(). Different processors can also "
                "round differently. Pass check_replicas=False if the difference is intended",
                DivergenceWarning,
                stacklevel=2,
            )


def find_difference(
    names: Sequence[str], arrays: Sequence[Any], process_set: ProcessSet
) -> str | None:
    """Describes how NumPy arrays differ between the ranks, or returns None. Collective."""
    import numpy

    maximum = functools.partial(allreduce_max, name="hora.replicas", process_set=process_set)
    sums = [zlib.crc32(numpy.ravel(array).view(numpy.uint8).data) for array in arrays]
    total = zlib.crc32(numpy.array(sums, numpy.int64).data)
    high, low = maximum([total, -total])
    if high == -low:
        return None
    return describe_difference(names, sums, range(len(names)), process_set, maximum)


def describe_difference(
    names: Sequence[str],
    sums: Sequence[int],
    order: Sequence[int],
    process_set: ProcessSet,
    maximum: Callable[[Sequence[int]], list[int]],
) -> str:
    """Names the first parameter that differs and the ranks that are in the minority. Collective.

    Args:
        names: The names of the parameters.
        sums: Their checksums, of which at least one differs between the ranks.
        order: Their indices, in an order in which they correspond on all ranks.
        process_set: The ranks that take part.
        maximum: Returns the elementwise maximum over the ranks that have not joined.
    """
    bounds = maximum([sign * sums[i] for i in order for sign in (1, -1)])
    differing = [i for at, i in enumerate(order) if bounds[2 * at] != -bounds[2 * at + 1]]
    # Ranks may list their parameters in different orders, and must select the same one.
    (position,) = maximum([order.index(min(differing))])
    index = order[position]
    own, size = rank_in_set(process_set)
    gathered = maximum([sums[index] if rank == own else -1 for rank in range(size)])
    pairs = zip(process_set.ranks, gathered, strict=True)
    by_rank = {rank: value for rank, value in pairs if value >= 0}
    majority = max(by_rank.values(), key=gathered.count)
    others = [f"rank {rank}" for rank, value in by_rank.items() if value != majority]
    listed = ", ".join(others[:_MAX_LISTED_RANKS])
    if len(others) > _MAX_LISTED_RANKS:
        listed += f" and {len(others) - _MAX_LISTED_RANKS} more"
    return (
        f"parameter '{names[index]}' on {listed} differs from that on rank "
        f"{process_set.ranks[gathered.index(majority)]} ({len(differing)} of "
        f"{len(names)} parameters differ)"
    )
