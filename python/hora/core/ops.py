"""Reduction operators, joins, and the counters behind automatic names. Does not import PyTorch."""

from __future__ import annotations

import enum
import weakref
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any, ClassVar

from hora import _core
from hora.errors import UsageError

# Gradients of all sizes take the bulk lane. The small ones are then fused with the large ones,
# instead of interrupting their transfer.
GRADIENT_PRIORITY = -1


class ReduceOp(enum.IntEnum):
    """The operator that allreduce and reducescatter apply. The values match Horovod's.

    ``ADASUM`` (allreduce only) sums orthogonal vectors and averages parallel ones.
    """

    AVERAGE = 0
    SUM = 1
    ADASUM = 2
    MIN = 3
    MAX = 4
    PRODUCT = 5


Average = ReduceOp.AVERAGE
Sum = ReduceOp.SUM
Adasum = ReduceOp.ADASUM
Min = ReduceOp.MIN
Max = ReduceOp.MAX
Product = ReduceOp.PRODUCT


def choose_op(op: int | None, average: bool | None) -> int:
    """Returns the operator for ``op`` and Horovod's older ``average``; Average if both are None."""
    if op is None:
        return Average if average is None or average else Sum
    if average is not None:
        raise UsageError("pass op or average, not both; average=False means op=Sum")
    return op


class Join:
    """One call of ``join`` in any framework. Call ``submit``, and then ``wait``."""

    def __init__(self, process_set: Any) -> None:
        self._options = _core.Options(_core.JOIN, process_set=process_set)
        self.set_id: int = self._options.process_set

    def submit(self, will_wait: bool = True) -> _core.Handle:
        """Signals that this rank has joined. ``will_wait`` is whether ``wait`` follows at once."""
        handle: _core.Handle = _core.submit(None, None, None, self._options, False, will_wait)
        self._handle = handle
        return handle

    def wait(self) -> int:
        """Returns the last rank once all have joined, and restarts the automatic names."""
        self._handle.wait()
        forget_names(self.set_id)
        _last_join[self.set_id] = _joins.reset_count, _joins.next(self.set_id)
        return self._handle.last_joined()


class SequenceCounter:
    """Numbers objects, such as optimizers, in creation order, so their names match on all ranks.

    Each process set has its own sequence. When the process leaves its group, every counter is reset
    to its saved value (initially 0). A new rank of the next group starts from the same value.
    A counter whose numbers are used needs a unique ``name``, for ``load_sequence_counters``.
    """

    _all: ClassVar[weakref.WeakSet[SequenceCounter]] = weakref.WeakSet()
    _loaded: ClassVar[dict[str, dict[int, int]]] = {}  # for modules that are imported later

    def __init__(self, name: str = "") -> None:
        self._name = name
        self._next: dict[int, int] = SequenceCounter._loaded.pop(name, {})
        self._saved = dict(self._next)
        self.reset_count = 0  # changes whenever the group does
        SequenceCounter._all.add(self)

    def peek(self) -> int:
        """Returns what ``next`` would return for the global process set."""
        return self._next.get(0, 0)

    def next(self, process_set: int = 0) -> int:
        """Returns the next number in the sequence of ``process_set``."""
        number = self._next.get(process_set, 0)
        self._next[process_set] = number + 1
        return number

    def restart(self, process_set: int) -> None:
        """Restarts the sequence of ``process_set`` at 0."""
        self._next[process_set] = 0

    def save(self) -> None:
        """Makes the current values the ones that ``reset`` restores."""
        self._saved = dict(self._next)

    def reset(self) -> None:
        """Restores the saved values."""
        self._next = dict(self._saved)
        self.reset_count += 1


_joins = SequenceCounter()
_last_join: dict[int | None, tuple[int, int]] = {}  # (reset count, number), by process set


class JoinWatcher:
    """Detects that ``join()`` has completed, after which ranks may be at different steps."""

    def __init__(self, process_set: Any) -> None:
        self._process_set = process_set
        self._seen = _last_join.get(process_set.process_set_id)

    def poll(self) -> bool:
        """Returns whether the current group has completed a join since the previous call."""
        last = _last_join.get(self._process_set.process_set_id)
        if last is None or last is self._seen:
            return False
        self._seen = last
        return last[0] == _joins.reset_count


def reset_count() -> int:
    """Returns a number that changes whenever this process leaves its group of ranks."""
    return _joins.reset_count


def reset_sequence_counters() -> None:
    """Resets every counter to its saved values."""
    for counter in SequenceCounter._all:
        counter.reset()


def save_sequence_counters() -> None:
    """Saves every counter. Call this on all ranks at a point that new ranks also reach."""
    for counter in SequenceCounter._all:
        counter.save()


@contextmanager
def initial_sequence_counters() -> Iterator[None]:
    """Numbers the enclosed calls as a new process does, and then restores the saved values."""
    for counter in SequenceCounter._all:
        counter._next = {}
    try:
        yield
    finally:
        for counter in SequenceCounter._all:
            if counter._name:
                counter._next = dict(counter._saved)


def count_collectives() -> int:
    """Returns the number of submitted operations, including those of torch.distributed groups."""
    return _core.metrics()["submitted"] if _core.is_initialized() else 0


def dump_sequence_counters() -> dict[str, dict[int, int]]:
    """Returns the values of the named counters that have been used."""
    named = (item for item in SequenceCounter._all if item._name and item._next)
    return SequenceCounter._loaded | {item._name: dict(item._next) for item in named}


def load_sequence_counters(values: Mapping[str, Mapping[int, int]]) -> None:
    """Loads and saves a result of ``dump_sequence_counters``, which may be from another process."""
    SequenceCounter._loaded = {name: dict(item) for name, item in values.items()}
    for counter in SequenceCounter._all:
        if counter._name:
            counter._next = SequenceCounter._loaded.pop(counter._name, {})
            counter.save()


def forget_names(process_set: int | None = None) -> None:
    """Restarts the numbering of unnamed operations in one process set, or in all sets if None.

    All ranks must call this at the same point, for example after ``init()`` or ``join()``.
    """
    _core.forget_names(process_set)
