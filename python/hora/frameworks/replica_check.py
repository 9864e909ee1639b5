"""Compares parameters across the ranks, for the ``DivergenceWarning`` of every framework."""

from __future__ import annotations

import functools
import json
import zlib
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from hora._internal.script_warnings import warn
from hora.core.ops import JoinWatcher
from hora.errors import DivergenceWarning
from hora.frameworks.objects import allreduce_max
from hora.process_sets import ProcessSet, rank_in_set

_MAX_LISTED_RANKS = 8
_BROADCAST_ADVICE = (
    "Pass hvd.callbacks.BroadcastGlobalVariablesCallback(0) to fit, or broadcast the variables in "
    "a custom loop, also after join(). Different processors can also round differently"
)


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
        """Warns once if the named NumPy arrays differ between the ranks. Collective.

        A further array, if there is one, is the learning rate.
        """
        difference = find_difference(names, arrays[: len(names)], self._process_set)
        if not difference:
            return
        values = {"The learning rate": float(arrays[-1])} if len(arrays) > len(names) else {}
        maximum = _maximum_over(self._process_set)
        advice = describe_hyperparameters(values, self._process_set, maximum) or _BROADCAST_ADVICE
        if DivergenceWarning.issued == self._warnings_before:
            warn(
                f"DistributedOptimizer: the ranks train different models: {difference}. {advice}. "
                "Pass check_replicas=False if the difference is intended",
                DivergenceWarning,
            )


def find_difference(
    names: Sequence[str], arrays: Sequence[Any], process_set: ProcessSet
) -> str | None:
    """Describes how NumPy arrays differ between the ranks, or returns None. Collective."""
    import numpy

    maximum = _maximum_over(process_set)
    sums = [zlib.crc32(numpy.ravel(array).view(numpy.uint8).data) for array in arrays]
    total = zlib.crc32(numpy.array(sums, numpy.int64).data)
    high, low = maximum([total, -total])
    if high == -low:
        return None
    return describe_difference(names, sums, range(len(names)), process_set, maximum)


def _maximum_over(process_set: ProcessSet) -> Callable[[Sequence[int]], list[int]]:
    return functools.partial(allreduce_max, name="hora.replicas", process_set=process_set)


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


def describe_hyperparameters(
    values: Mapping[str, Any],
    process_set: ProcessSet,
    maximum: Callable[[Sequence[int]], list[int]],
) -> str:
    """Names a hyperparameter that differs between two ranks, with a fix, or returns "". Collective.

    Args:
        values: This rank's hyperparameters by their descriptions, as numbers or lists of numbers.
            One that the first rank lacks, or that only it has, is not compared.
        process_set: The ranks that take part.
        maximum: Returns the elementwise maximum over the ranks that have not joined.
    """
    own, _ = rank_in_set(process_set)
    rank = process_set.ranks[own]
    first_rank, first = json.loads(_first_text(json.dumps([rank, values]), process_set, maximum))
    differences = (
        f"{name} is {value} on rank {rank} and {first[name]} on rank {first_rank}. Use the same "
        "value on all ranks. A scheduler must step on all ranks, and ReduceLROnPlateau needs a "
        "metric that is averaged over them"
        for name, value in values.items()
        if rank != first_rank and first.get(name, value) != value
    )
    return _first_text(next(differences, ""), process_set, maximum)


def _first_text(
    text: str, process_set: ProcessSet, maximum: Callable[[Sequence[int]], list[int]]
) -> str:
    """Returns the text of the lowest rank that has one, ignoring ranks that called ``join()``."""
    own, size = rank_in_set(process_set)
    (negated_first,) = maximum([-own if text else -size])
    data = text.encode() if own == -negated_first else b""
    (length,) = maximum([len(data)])
    return bytes(maximum(list(data.ljust(length, b"\0")))).decode() if length else ""
