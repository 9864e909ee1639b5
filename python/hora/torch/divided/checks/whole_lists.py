"""Raises if a divided function reads a list that seems to have one item per row.

Every rank gets a list of numbers or strings whole, so ``zip(rows, lengths)`` would pair the wrong
items. A function that only passes the list on, or copies its arguments, does not read it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any, NoReturn

import numpy
from torch.compiler import is_dynamo_compiling

from hora.errors import UsageError
from hora.torch.divided.leaves import ARRAYS
from hora.torch.divided.unjoined import Unjoined
from hora.torch_patches.callers import is_called_by_dynamo, is_in_compiled_call

_MAX_UNGUARDED_LENGTH = 4  # a shorter list is often a size or a shape; see list_reads

_SCALARS = int, float, str, bytes, numpy.generic, type(None)
_METHODS = """
    __add__ __contains__ __eq__ __ge__ __getitem__ __gt__ __le__ __lt__ __mul__ __ne__
    __rmul__ count index"""
_METHODS_OF_LIST = """
    __delitem__ __iadd__ __imul__ __reversed__ __setitem__ append clear copy extend insert pop
    remove reverse sort"""


def is_long_list_of_scalars(value: Any) -> bool:
    """Returns whether ``value`` is a plain list or tuple of numbers or strings to be guarded."""
    if type(value) not in (list, tuple) or len(value) <= _MAX_UNGUARDED_LENGTH:
        return False
    return all(map(_is_scalar, value))


def _is_scalar(value: Any) -> bool:
    if isinstance(value, ARRAYS):
        return not value.ndim and not getattr(value, "requires_grad", False)
    return isinstance(value, _SCALARS)


class Guard:
    """The base of a copy of a list or a tuple that raises when it is read, until released."""

    _kind: Any  # list or tuple
    _explain: Callable[[], str] | None
    _placeholders: list[Any]  # what an iteration yields. torch.compile cannot create them
    _has_given_items = False
    _has_given_length = False

    def __new__(cls, items: Any = ()) -> Any:
        """Returns a plain container, for code that rebuilds one with ``type(value)(items)``."""
        return cls._kind(items)

    @staticmethod
    def of(items: list[Any] | tuple[Any, ...], explain: Callable[[], str]) -> Guard:
        """Returns the guarded copy. ``explain`` returns the message of its error."""
        guard: Guard
        if isinstance(items, tuple):
            guard = tuple.__new__(_GuardedTuple, items)
        else:
            guard = list.__new__(_GuardedList)
            list.extend(guard, items)
        guard._explain = explain
        by_type = {each: _GuardedItem(explain, each) for each in {*map(type, items)}}
        guard._placeholders = [None if each is None else by_type[type(each)] for each in items]
        return guard

    def __iter__(self) -> Iterator[Any]:
        if self._explain is None:
            return self._kind.__iter__(self)  # type: ignore[no-any-return]
        self._has_given_items = True
        return iter(self._placeholders)

    def __len__(self) -> int:
        if is_dynamo_compiling():  # an error would only make the frame run eagerly
            self._has_given_length = True
        elif self._explain is not None and not is_in_compiled_call():
            self._check()  # the guards of a compiled function read the length of any list
        return self._length()

    def __bool__(self) -> bool:
        return self._length() > 0

    def __radd__(self, other: Any) -> Any:
        return other + self._plain()

    def __array__(self, dtype: Any = None, **_options: Any) -> Any:
        return numpy.array(self._plain(), dtype)

    def __reduce_ex__(self, _protocol: Any) -> tuple[Any, ...]:
        return self._kind, (self._plain(),)

    def __copy__(self) -> Any:
        return self._plain() if self._explain is None else self

    def __deepcopy__(self, _memo: Any) -> Any:
        return self.__copy__()

    def _length(self) -> int:
        # torch.compile traces neither list.__len__(self) nor, on Python 3.15, a bare super().
        items: Any = super(Guard, self)  # noqa: UP008
        return items.__len__()  # type: ignore[no-any-return]

    def _plain(self) -> Any:
        self._check()
        return self._kind(self._kind.__iter__(self))

    def _check(self) -> None:
        if self._explain is not None:
            raise UsageError(self._explain())


def check_lengths(guards: Iterable[Guard]) -> None:
    """Raises a guard's error if compiled code has read its length."""
    for each in guards:
        if each._has_given_length:
            each._check()


def release_all(guards: Iterable[Guard]) -> None:
    """Makes the copies readable, because the function may have stored or returned them."""
    for each in guards:
        each._explain, each._placeholders = None, []  # both refer to the call's arguments


def explain_type_error(guards: Iterable[Guard], error: TypeError) -> None:
    """Raises a guard's error if native code, such as ``str.join``, has rejected an item."""
    for each in guards:
        if each._has_given_items and each._explain and _GuardedItem.__name__ in str(error):
            raise UsageError(each._explain()) from error


class _GuardedList(Guard, list[Any]):
    _kind = list


class _GuardedTuple(Guard, tuple[Any, ...]):
    _kind = tuple


def _guard_methods(kind: Any, names: str) -> None:
    def guarded(method: Callable[..., Any]) -> Callable[..., Any]:
        def call(self: Guard, *args: Any, **kwargs: Any) -> Any:
            self._check()
            return method(self, *args, **kwargs)

        return call

    for name in names.split():
        setattr(kind, name, guarded(getattr(kind._kind, name)))


_guard_methods(_GuardedList, f"{_METHODS} {_METHODS_OF_LIST}")
_guard_methods(_GuardedTuple, f"{_METHODS} __hash__")


class _GuardedItem(Unjoined):
    """Stands for an item during an iteration. Only a test of its type does not raise."""

    __hash__ = __repr__ = __fspath__ = Unjoined._raise

    def __init__(self, explain: Callable[[], str], kind: type) -> None:
        self._explain = explain
        self._kind = kind

    @property
    def _message(self) -> str:  # type: ignore[override]
        return self._explain()

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        # PyTorch would take the object for a tensor, and its compiler for a constant.
        is_hidden = issubclass(self._kind, ARRAYS) or is_called_by_dynamo()
        return _GuardedItem if is_hidden else self._kind

    def __getattr__(self, name: str) -> NoReturn:
        if not hasattr(self._kind, name):
            raise AttributeError(name)
        super().__getattr__(name)

    def __deepcopy__(self, _memo: Any) -> _GuardedItem:
        return self
