"""Follows the names in a script's code to the objects that they refer to.

The search reads a function's closure, its defaults and the global variables in its code. From
there, it follows the attributes of objects and classes that this code names, the items of
containers, and the functions and methods of the script, but not those of libraries. It runs no code
of the script.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Container, Iterable, Iterator
from contextlib import suppress
from itertools import chain
from pathlib import Path
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any

import numpy

from hora._internal.stack_trace import is_library

MAX_DEPTH = 5
DATA = (int, float, str, bytes, type(None), numpy.ndarray)
_MAX_ITEMS = 16  # a longer container is data, unless its first item is a target
_PACKAGE = f"{Path(__file__).parents[1]}/"  # an editable installation is outside site-packages
_CALL = ("__call__",)  # any code may call an object

Names = tuple[str, ...]  # the global variables and the attributes in a function's code
_Part = tuple[str, Any, Names]  # an expression, its value, and the names of the code that uses it


class ReferenceSearch:
    """One search. A subclass records its targets, and enters other values. Not thread-safe."""

    def __init__(self) -> None:
        self._seen: set[tuple[int, int]] = set()
        self._file: str | None = None  # of the first function, whose code counts as the script's
        self._first: Names = ()  # of that function
        self._objects: dict[int, tuple[str, Any]] = {}
        self._callees: dict[int, Names] = {}  # of the script's other functions

    def _visit(self, name: str, value: Any, names: Names, depth: int) -> None:
        """Takes a value, the expression that leads to it, and the names of the code using it."""
        raise NotImplementedError

    def _is_target(self, _value: Any) -> bool:
        """Returns whether the search enters a long container that starts with this item."""
        return False

    def _enter(self, name: str, value: Any, names: Names, depth: int) -> None:
        """Visits what ``value`` refers to, unless the search has done so for these names."""
        if depth and (key := (id(value), id(names))) not in self._seen:
            self._seen.add(key)
            for inner_name, inner, inner_names in self._parts(name, value, names):
                self._visit(inner_name, inner, inner_names, depth - 1)

    def _parts(self, name: str, value: Any, names: Names) -> Iterable[_Part]:
        kind = type(value)
        parts: Iterable[_Part] = ()
        if kind is FunctionType:
            parts = self._of_function(value, is_callee=self._file is not None)
        elif issubclass(kind, ModuleType):
            if type(file := vars(value).get("__file__")) is str and self._is_script(file):
                parts = self._of_object(name, value, names)
        elif issubclass(kind, type):
            if is_script_class(value):
                parts = self._of_class(name, value, value, names, ())
        elif kind is MethodType:
            parts = self._of_method(name or "self", value.__self__, value.__func__)
        elif kind is functools.partial:
            parts = self._of_partial(name, value, names)
        elif kind in (list, tuple, dict):
            parts = self._of_container(name, value, names)
        else:
            self._objects.setdefault(id(value), (name or "self", value))
            parts = self._of_object(name or "self", value, names or _CALL)
        return parts

    def _of_partial(self, name: str, value: Any, names: Names) -> Iterator[_Part]:
        yield name, value.func, names
        for key, each in (*enumerate(value.args), *value.keywords.items()):
            yield f"args[{key}]" if type(key) is int else key, each, self._first

    def _of_container(self, name: str, value: Any, names: Names) -> Iterator[_Part]:
        is_dict = type(value) is dict
        items = value.values() if is_dict else value
        if len(value) <= _MAX_ITEMS or self._is_target(next(iter(items))):
            for key, each in list(value.items() if is_dict else enumerate(value)):
                yield f"{name}[{key!r}]" if type(key) in (int, str) else name, each, names

    def _is_script(self, file: str) -> bool:
        return self._file in (None, file) or not _is_library(file)

    def _of_function(self, function: Any, *, is_callee: bool) -> Iterator[_Part]:
        function = unwrapped(function)
        if type(function) is not FunctionType:
            yield "", function, ()
            return
        code = function.__code__
        names = _names_in(code)
        if self._file is None:
            self._file, self._first = code.co_filename, names
        for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
            with suppress(ValueError):  # the variable has no value yet
                yield name, cell.cell_contents, names
        if self._is_script(code.co_filename):
            if is_callee and code.co_argcount:
                self._callees[id(names)] = names
            for name in filter(function.__globals__.__contains__, names):
                yield name, function.__globals__[name], names
            parameters = reversed(code.co_varnames[: code.co_argcount])
            for name, value in zip(parameters, reversed(function.__defaults__ or ()), strict=False):
                yield name, value, names

    def _of_method(self, name: str, owner: Any, method: Any) -> Iterator[_Part]:
        method = unwrapped(method)
        names: Names = ()
        if type(method) is FunctionType and self._is_script(method.__code__.co_filename):
            names = _names_in(method.__code__)
            yield from self._of_function(method, is_callee=False)
        yield name, owner, names

    def _of_object(self, name: str, value: Any, names: Names) -> Iterator[_Part]:
        try:
            attributes = object.__getattribute__(value, "__dict__")
        except AttributeError:
            return
        for key in filter(attributes.__contains__, names):
            yield f"{name}.{key}", attributes[key], names
        yield from self._of_class(name, value, type(value), names, attributes)

    def _of_class(
        self, name: str, owner: Any, kind: type, names: Names, own: Container[str]
    ) -> Iterator[_Part]:
        """``owner`` is the class or an instance, whose ``own`` attributes hide the class's."""
        found: list[str] = []
        for base in kind.__mro__[:-1]:
            attributes = base.__dict__
            for key in names:
                if key not in attributes or key in own or key in found:
                    continue
                found.append(key)
                value = attributes[key]
                if type(value) is FunctionType:
                    yield from self._of_method(name, owner, value)
                elif type(value) in (staticmethod, classmethod):
                    yield from self._of_method(name, owner, value.__func__)
                elif not hasattr(type(value), "__get__"):
                    yield f"{name}.{key}", value, names


def is_script_class(kind: type) -> bool:
    """Returns whether the script has defined a class, rather than Python or a library."""
    module = kind.__module__
    file = getattr(sys.modules.get(module), "__file__", None)
    return not _is_library(file) if type(file) is str else module == "__main__"


@functools.lru_cache(maxsize=1024)
def _is_library(file: str) -> bool:
    return is_library(file) or file.startswith(_PACKAGE)


def unwrapped(function: Any) -> Any:
    """Returns the function without its decorators, such as ``torch.no_grad``."""
    while type(function) is FunctionType and "__wrapped__" in vars(function):
        function = vars(function)["__wrapped__"]
    return function


@functools.lru_cache(maxsize=1024)
def _names_in(code: CodeType) -> Names:
    """Includes the names in the code of inner functions."""
    inner = (_names_in(each) for each in code.co_consts if isinstance(each, CodeType))
    return tuple(dict.fromkeys(chain(code.co_names, *inner, _CALL)))
