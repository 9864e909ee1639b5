"""Automatic operation names as release 0.1 generated them.

Loaded on demand; hora does not use it.
"""

from __future__ import annotations

import contextlib
import itertools
import weakref
from typing import TYPE_CHECKING, ClassVar

from hora import _core
from hora.errors import HoraError

if TYPE_CHECKING:
    from hora._core import Handle


class NameRing:
    """Generates the names ``"<kind>.noname.<n mod 256>"``, which match operations by their order.

    The names repeat so that they hit the response cache: an unnamed operation in a loop costs one
    bit of negotiation, like a named one. Two pending operations must not share a name, so ``claim``
    first waits for the operation that used the slot 256 submissions earlier. This back-pressure
    guarantees that the n-th operation matches the n-th on every other rank, never the (n+256)-th.

    Thread-safe, but the caller must order concurrent submissions.
    """

    SLOTS = 256

    def __init__(self, kind: str) -> None:
        self.names = tuple(f"{kind}.noname.{slot}" for slot in range(self.SLOTS))
        self._open: list[Handle | None] = [None] * self.SLOTS
        self._numbers = itertools.count()

    def claim(self) -> int:
        """Returns the next slot, an index into ``names``. May wait for its previous operation."""
        slot = next(self._numbers) & 255
        if (handle := self._open[slot]) is not None:
            with contextlib.suppress(HoraError):  # the handle's owner gets the error
                handle.wait()
            self._open[slot] = None
        return slot

    def occupy(self, slot: int, handle: Handle) -> None:
        """Records the operation that uses the slot's name."""
        self._open[slot] = handle

    def vacate(self, slot: int, handle: Handle) -> None:
        """Releases a completed operation and the tensors that it keeps alive."""
        if self._open[slot] is handle:
            self._open[slot] = None

    def give_back(self, slot: int) -> None:
        """Returns the slot just claimed, because its operation was rejected.

        A rank that catches the error thus stays in step with the other ranks. Does nothing if
        another thread has claimed a later slot.
        """
        following = next(self._numbers) & 255
        undone = following == (slot + 1) & 255
        self._numbers = itertools.count(slot if undone else following)

    def forget(self) -> None:
        """Restarts the numbering, as every rank does when a new group forms."""
        self._numbers = itertools.count()
        self._open = [None] * self.SLOTS


class NameRings(dict[int, NameRing]):
    """The rings of one kind of operation, by process set ID.

    A ring is created on first access. The ring of the global set (0) is never replaced.
    """

    _all: ClassVar[weakref.WeakSet[NameRings]] = weakref.WeakSet()

    def __init__(self, kind: str) -> None:
        super().__init__()
        self.kind = kind
        NameRings._all.add(self)

    def __missing__(self, process_set: int) -> NameRing:
        return self.setdefault(process_set, NameRing(self.kind))

    def __hash__(self) -> int:  # type: ignore[override]
        return id(self)


def forget_names(process_set: int | None = None) -> None:
    """Restarts the numbering in these rings and in the engine. See ``core.ops.forget_names``."""
    for rings in NameRings._all:
        for number in list(rings) if process_set is None else [process_set]:
            if number == 0:
                rings[0].forget()
            else:
                rings.pop(number, None)
    _core.forget_names(process_set)
