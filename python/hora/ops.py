"""Reduction operators, and numbers for objects that ranks make in the same order; no torch."""

from __future__ import annotations

import enum
import sys
import weakref
from typing import Any, ClassVar

from hora import _core

__all__ = [
    "Adasum", "Average", "Max", "Min", "SequenceCounter", "Product", "ReduceOp", "Sum",
    "forget_names", "reset_sequence_counters", "save_sequence_counters",
]  # fmt: skip


class ReduceOp(enum.IntEnum):
    """How allreduce and reducescatter combine the ranks' values; the numbers are Horovod's.

    ``ADASUM`` (allreduce only) adds what is orthogonal and averages what is parallel.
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


class SequenceCounter:
    """Numbers objects (optimizers, …) in the order in which each rank makes them: 0, 1, ….

    Each process set counts for itself, and all count anew when the process has left its group: in
    the next one, ranks that are new count from 0. What was there at ``keep`` stays counted.
    """

    _all: ClassVar[weakref.WeakSet[SequenceCounter]] = weakref.WeakSet()

    def __init__(self) -> None:
        self._following: dict[int, int] = {}
        self._kept: dict[int, int] = {}
        self.reset_count = 0  # how often: tells one group from the next
        SequenceCounter._all.add(self)

    def next(self, process_set: int = 0) -> int:
        """Returns the next number of the process set."""
        number = self._following.get(process_set, 0)
        self._following[process_set] = number + 1
        return number

    def keep(self) -> None:
        """Whoever comes new will have made the same objects as there are."""
        self._kept = dict(self._following)

    def forget(self) -> None:
        """Starts again from 0, or behind what is kept."""
        self._following = dict(self._kept)
        self.reset_count += 1


def reset_sequence_counters() -> None:
    """Lets all ``SequenceCounter`` start again."""
    for numbers in SequenceCounter._all:
        numbers.forget()


def save_sequence_counters() -> None:
    """Called on all ranks at the same point, to which ranks that are new come as well."""
    for numbers in SequenceCounter._all:
        numbers.keep()


def forget_names(process_set: int | None = None) -> None:
    """Restarts the numbering of unnamed operations in one process set, or in all sets if None.

    All ranks must call this at the same point, for example after ``init()`` or ``join()``.
    """
    # If the name rings of release 0.1 are loaded, their function resets them and the engine.
    rings = sys.modules.get("hora.compat.name_rings")
    getattr(rings, "forget_names", _core.forget_names)(process_set)


def __getattr__(name: str) -> Any:
    if name not in ("NameRing", "NameRings"):  # exported by release 0.1
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from hora.compat import name_rings

    return getattr(name_rings, name)
