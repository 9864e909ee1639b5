"""Reduces a list of gradients in buckets, which may start before the backward pass has ended.

An early start is optional, and ranks need not agree on it. The final call receives all gradients,
starts the remaining buckets, and repeats each bucket that some rank has started with other values.
That happens if the program changes its gradients, or runs a backward pass without a step.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy

from hora import _core
from hora.core import numpy_ops
from hora.core.ops import GRADIENT_PRIORITY, JoinWatcher, ReduceOp, reset_count
from hora.errors import HoraError, MismatchError
from hora.membership import detect
from hora.process_sets import ProcessSet, id_of, rank_in_set, spans_hosts

_BUCKET_NUMEL = 1 << 18
_PAUSE_STEPS = 100  # without early starts, after a step that has sent a bucket twice


class Started(NamedTuple):
    """An allreduce in flight. ``wait`` returns its results."""

    sources: list[Any]
    handle: Any
    wait: Callable[[], list[Any]]


@dataclass
class _Progress:
    """The state of the reductions with one name, until a join or a change of the group."""

    joins: JoinWatcher
    group: int = field(default_factory=reset_count)
    started: dict[int, Started] = field(default_factory=dict)  # by bucket number
    paused_steps: int = 0


_progress: dict[tuple[int, str], _Progress] = {}  # by process set and name


def plan_buckets(variables: Sequence[Any], op: int) -> list[list[int]]:
    """Returns the indices in each bucket, last variables first. The first variables are in none."""
    buckets: list[list[int]] = [[]]
    numel = 0
    for index in range(len(variables) - 1, 0, -1):
        buckets[-1].append(index)
        variable = variables[index]
        # Ranks may have traced a tensor with different static shapes, but not a variable.
        if hasattr(variable, "assign") and variable.shape and None not in list(variable.shape):
            numel += math.prod(variable.shape)
        if numel >= _BUCKET_NUMEL:
            buckets.append([])
            numel = 0
    return buckets[:-1] if op in (ReduceOp.AVERAGE, ReduceOp.SUM) else []


class BucketedAllreduce:
    """The allreduce of a list of NumPy arrays. On one host it is a single operation.

    Calls for one name must not be concurrent. Only ``run`` and the result of ``submit`` block.
    """

    def __init__(
        self, name: str, op: int, process_set: ProcessSet, buckets: Sequence[Sequence[int]]
    ) -> None:
        self.name = name
        self.op = op
        self.process_set = process_set
        self.buckets = buckets

    def crosses_network(self) -> bool:
        """Returns whether the process set has members on several hosts."""
        return _core.is_initialized() and spans_hosts(id_of(self.process_set))

    def early_buckets(self) -> Sequence[Sequence[int]]:
        """Returns the buckets for which a compiled program should call ``start``."""
        return self.buckets if self.crosses_network() or detect.is_elastic() else []

    def start(self, number: int, arrays: Sequence[Any]) -> None:
        """Starts a bucket early, unless it has started. The final call reports any failure."""
        with contextlib.suppress(HoraError):
            if self.crosses_network() and not (progress := self._progress()).paused_steps:
                self._start(progress, number, arrays)

    def run(self, arrays: Sequence[Any]) -> list[Any]:
        """Returns the reductions of all arrays."""
        return self.submit(arrays, will_wait=True)[1]()

    def submit(self, arrays: Sequence[Any], will_wait: bool) -> tuple[Any, Callable[[], list[Any]]]:
        """Starts what remains. Returns a handle, and a function that waits for all results.

        The handle completes only after all ranks have started all buckets.
        """
        if not self.buckets or not self.crosses_network():
            return self._submit(self.name, list(arrays), will_wait)[1:]
        progress = self._progress()
        flags = []
        for number, bucket in enumerate(self.buckets):
            values = [arrays[index] for index in bucket]
            early = progress.started.get(number)
            self._start(progress, number, values)
            flags.append(early is not None and not self._are_same(early.sources[:-1], values))
        rest = sorted(set(range(len(arrays))).difference(*self.buckets))
        sources = [*(arrays[index] for index in rest), self._trailer(flags, arrays[0])]
        last = self._submit(self.name, sources, will_wait)
        return last.handle, lambda: self._finish(progress, arrays, rest, last)

    def _finish(
        self, progress: _Progress, arrays: Sequence[Any], rest: list[int], last: Started
    ) -> list[Any]:
        *reduced, trailer = last.wait()
        flags = (trailer > 0).tolist()
        count = len(self.buckets)
        is_changed = flags[:count]
        senders = flags[count:]
        results = dict(zip(rest, reduced, strict=True))
        for number, bucket in enumerate(self.buckets):
            # A mismatch is raised by the repetition, unless an early start has caused it.
            with contextlib.suppress(MismatchError):
                *reduced, trailer = progress.started.pop(number).wait()
                # A rank may have started the bucket, and then called join() instead of a step.
                if not is_changed[number] and (trailer > 0).tolist() == senders:
                    results.update(zip(bucket, reduced, strict=True))
        progress.paused_steps = max(0, progress.paused_steps - 1)
        if repeated := [index for index in range(len(arrays)) if index not in results]:
            progress.paused_steps = _PAUSE_STEPS
            again = self._submit(self.name, [arrays[index] for index in repeated], True)
            results.update(zip(repeated, again.wait(), strict=True))
        return [results[index] for index in range(len(arrays))]

    def _progress(self) -> _Progress:
        key = id_of(self.process_set), self.name
        found = _progress.get(key)
        if found is None or found.group != reset_count() or found.joins.poll():
            found = _progress[key] = _Progress(JoinWatcher(self.process_set))
        return found

    def _start(self, progress: _Progress, number: int, arrays: Sequence[Any]) -> None:
        if number not in progress.started:
            sources = [*map(self._copy, arrays), self._trailer([], arrays[0])]
            progress.started[number] = self._submit(f"{self.name}.bucket{number}", sources, False)

    def _trailer(self, flags: list[bool], like: Any) -> Any:
        """Returns the flags, followed by one for each rank, so that a result names its senders."""
        own, size = rank_in_set(self.process_set)
        return self._floats([*flags, *(rank == own for rank in range(size))], like)

    def _are_same(self, first: Sequence[Any], second: Sequence[Any]) -> bool:
        if [(a.shape, a.dtype) for a in first] != [(a.shape, a.dtype) for a in second]:
            return False
        return all(map(self._have_same_bits, first, second))

    # A subclass replaces the following methods for another type of array.

    def _submit(self, name: str, sources: list[Any], will_wait: bool) -> Started:
        sources = [numpy.asarray(array, order="C") for array in sources]
        targets = [numpy.empty_like(array) for array in sources]
        options = _core.Options(
            _core.ALLREDUCE,
            reduce_op=self.op,
            process_set=self.process_set,
            priority=GRADIENT_PRIORITY,
        )
        handle = numpy_ops.submit("allreduce", name, options, sources, targets, will_wait=will_wait)

        def wait() -> list[Any]:
            handle.wait()
            return targets

        return Started(sources, handle, wait)

    def _copy(self, array: Any) -> Any:
        return numpy.array(array, order="C")

    def _floats(self, values: list[float], like: Any) -> Any:
        """Returns a float32 vector on the device of ``like``."""
        return numpy.array(values, numpy.float32)

    def _have_same_bits(self, first: Any, second: Any) -> bool:
        first, second = (numpy.ravel(each).view(numpy.uint8) for each in (first, second))
        return numpy.array_equal(first, second)
