"""Records which items of a list a divided function reads.

Every rank gets a plain list whole. A function that pairs it with its rows thus reads only the first
items, whereas it reads the same items of a constant for any number of rows.
"""

from __future__ import annotations

import operator
from collections.abc import Iterator
from typing import Any


class WatchedList:
    """The base of a copy of a list or a tuple, which behaves like the original.

    ``torch.compile`` traces its methods.

    Attributes:
        read: One bit for each item that the function has got by its index or in an iteration.
    """

    _kind: Any  # list or tuple
    read: int

    def __new__(cls, items: Any = ()) -> Any:
        """Returns a plain container, for code that rebuilds one with ``type(value)(items)``."""
        return cls._kind(items)

    @staticmethod
    def of(items: list[Any] | tuple[Any, ...]) -> Any:
        """Returns the copy."""
        watched: Any
        if isinstance(items, tuple):
            watched = tuple.__new__(_WatchedTuple, items)
        else:
            watched = list.__new__(_WatchedList)
            watched.extend(items)
        watched.read = 0
        return watched

    def __getitem__(self, index: Any) -> Any:
        items: Any = super(WatchedList, self)  # noqa: UP008 - see Guard._length
        result, length = items.__getitem__(index), items.__len__()
        for each in range(length)[index] if isinstance(index, slice) else [operator.index(index)]:
            self.read = self.read | 1 << each % length
        return result

    def __iter__(self) -> Iterator[Any]:
        index = 0
        while index < len(self):  # type: ignore[arg-type]
            yield self[index]
            index += 1

    def __reduce_ex__(self, _protocol: Any) -> tuple[Any, ...]:
        return self._kind, (self._kind(self),)


class _WatchedList(WatchedList, list[Any]):
    _kind = list


class _WatchedTuple(WatchedList, tuple[Any, ...]):
    _kind = tuple


# The ranks compare the names of their results' types, and only some ranks may watch a list.
_WatchedList.__name__, _WatchedTuple.__name__ = "list", "tuple"


def first_items_read(watched: Any, rows: int) -> int:
    """Returns how many items have been read, if those are the first ones for ``rows``, or else 0.

    ``zip(items, rows)`` reads one item more than there are rows.
    """
    counts = (each for each in (rows, rows + 1) if each < len(watched))
    return next((each for each in counts if watched.read == (1 << each) - 1), 0)


def write_back(watched: Any, original: Any) -> None:
    """Applies the function's changes of a copy to the original, and keeps the record."""
    if isinstance(original, list):
        items = list.copy(watched)
        if len(items) != len(original) or any(map(operator.is_not, items, original)):
            original[:] = items
