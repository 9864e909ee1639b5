"""Determines whether code runs inside a divided call, which includes its recomputation.

A call consists of the autograd nodes that its thread creates between its start and its end. A
checkpoint inside the call recomputes its function while one of these nodes runs.
"""

from __future__ import annotations

import bisect
import threading
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple, Protocol

import torch

from hora.errors import MismatchError
from hora.process_sets import ProcessSet, global_process_set
from hora.torch.operations.gather_scatter import allgather
from hora.torch.parts.results import BatchResults

_MAX_SPANS = 4096  # per thread
_OUTSIDE = "hora.outside of divided calls"  # a key of a node's metadata


class RunningCall(Protocol):
    """What the layers inside a call need from it."""

    span: Span
    graph_task: int  # that of autograd at the start of the call

    def next_collective(self, call: str) -> BatchResults:
        """Returns the call's next collective, which an error on another rank interrupts."""

    def count_collective(self) -> None:
        """Records that the result of ``next_collective`` has completed on all ranks."""

    def total(self, call: str, value: Any, count: Any) -> Any:
        """Returns the result of ``batch_mean`` or ``batch_sum`` for one value."""


class Span(NamedTuple):
    """The nodes of one call, by their sequence numbers."""

    first: int
    end: int
    has_rows: bool  # False if this rank only repeats a row


class Spans:
    """The latest calls of one thread that have created nodes."""

    def __init__(self) -> None:
        self._spans: list[Span] = []
        self._firsts: list[int] = []

    def __bool__(self) -> bool:
        return bool(self._spans)

    def add(self, span: Span) -> None:
        """Adds a call that has ended."""
        if len(self._spans) >= 2 * _MAX_SPANS:
            del self._spans[:_MAX_SPANS], self._firsts[:_MAX_SPANS]
        if span.end > span.first:
            self._spans.append(span)
            self._firsts.append(span.first)

    def find(self, node: Any) -> Span | None:
        """Returns the call that has created ``node``."""
        number = node._sequence_nr()
        index = bisect.bisect(self._firsts, number) - 1
        if index < 0 or number >= self._spans[index].end or _OUTSIDE in node.metadata:
            return None
        return self._spans[index]


class _Thread(threading.local):
    def __init__(self) -> None:
        self.call: Any = None  # a RunningCall
        self.spans = Spans()


class PassScope:
    """The calls to which the nodes of a backward pass may belong. The calling thread starts it.

    Attributes:
        spans: Those of that thread.
        enclosing: Set if the whole pass is inside a call.
    """

    def __init__(self) -> None:
        self.spans = this_thread.spans
        self.enclosing = enclosing_span()


this_thread = _Thread()
running_passes: list[PassScope] = []  # of all threads, because autograd has its own for GPUs


def next_node_number() -> int:
    """Returns the sequence number of the next node that this thread creates."""
    return int(torch.autograd._get_sequence_nr())  # type: ignore[attr-defined]


def mark_as_outside(nodes: Iterable[Any], first: int) -> None:
    """Keeps other threads from taking the nodes since ``first`` for those of their calls."""
    end = next_node_number()
    for node in nodes:
        if first <= node._sequence_nr() < end:
            node.metadata[_OUTSIDE] = True


def enclosing_span() -> Span | None:
    """Returns the call that this thread runs or recomputes."""
    if this_thread.call is not None:
        return this_thread.call.span  # type: ignore[no-any-return]
    if not running_passes or (node := torch._C._current_autograd_node()) is None:
        return None
    innermost = running_passes[-1]
    return innermost.enclosing or innermost.spans.find(node)


def running_call() -> RunningCall | None:
    """Returns the call that this thread runs, unless a backward pass inside it is running."""
    call: RunningCall | None = this_thread.call
    return call if call and call.graph_task == torch._C._current_graph_task_id() else None


@contextmanager
def layer_collective(layer: str, name: str, process_set: ProcessSet) -> Iterator[str]:
    """Returns a context for one collective of a layer, which yields the operation's name.

    Inside a call, an error on another rank ends the wait. Otherwise, the name is ``name``.
    """
    call = running_call()
    if call is None or process_set != global_process_set:
        yield name
        return
    batch = call.next_collective(layer)
    try:
        with batch.ending_on_mismatch(None):
            yield batch.operation
    except MismatchError:
        batch.first_difference(None)  # raises the other rank's error, if there is one
        raise
    call.count_collective()


def await_ranks(place: str, count: int) -> None:
    """Raises on all ranks unless all get here, with the same ``count``. Collective."""
    with layer_collective(place, "data_parallel.state", global_process_set) as operation:
        allgather(torch.empty(0, count, device="cpu"), operation)
