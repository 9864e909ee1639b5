"""Finds the modules and the trainable tensors to which a divided function refers by name.

The search reads the function's closure, its defaults and the global variables in its code. From
there, it follows the attributes that this code names, the items of containers, and the functions
and methods of the script, but not those of libraries. It runs no code of the script.
"""

from __future__ import annotations

import functools
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import chain, product
from pathlib import Path
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any

import numpy
import torch
from torch import nn

from hora._internal.stack_trace import is_library
from hora.torch.divided.module import DividedModule

_MAX_DEPTH = 5
_MAX_ITEMS = 16  # a longer container is data, unless its first item is a module or is trainable
_PACKAGE = f"{Path(__file__).parents[3]}/"  # an editable installation is outside site-packages
_DATA = (int, float, str, bytes, type(None), type, numpy.ndarray)


_Names = tuple[str, ...]  # the global variables and the attributes in a function's code
_Part = tuple[str, Any, _Names]  # an expression, its value, and the names of the code that uses it


class References:
    """The result of one search.

    Attributes:
        modules: The modules, by the expression that leads to them.
        tensors: The leaf tensors that need a gradient, by the expression that leads to them.
    """

    def __init__(self, function: Any, arguments: Iterable[tuple[str, Any]]) -> None:
        """Searches from the function, and from its named arguments that have no rows."""
        self.modules: dict[str, nn.Module] = {}
        self.tensors: dict[str, torch.Tensor] = {}
        self._names: set[str] = set()
        self._seen: set[tuple[int, int]] = set()
        self._file: str | None = None  # that of the first function with code
        self._first: _Names = ()  # of that function
        self._objects: dict[int, tuple[str, Any]] = {}
        self._callees: dict[int, _Names] = {}  # of the script's other functions
        self._visit("", function, (), _MAX_DEPTH)
        for name, value in arguments:
            self._visit(name, value, self._first, _MAX_DEPTH)
        # The code may pass any of its objects to any of its functions.
        for (name, value), names in product(self._objects.values(), self._callees.values()):
            self._visit(name, value, names, _MAX_DEPTH - 2)

    def _visit(self, name: str, value: Any, names: _Names, depth: int) -> None:
        kind = type(value)  # isinstance would run the code of a proxy
        if issubclass(kind, _DATA):
            return
        if issubclass(kind, nn.Module):
            module = value.module if issubclass(kind, DividedModule) else value
            if self._is_new(module):
                self.modules[self._unique(name or type(module).__name__)] = module
        elif issubclass(kind, torch.Tensor):
            if _is_trainable(value) and self._is_new(value):
                self.tensors[self._unique(name)] = value
        elif depth and self._is_new(value, names):
            for each in self._parts(name, value, names):
                self._visit(*each, depth - 1)

    def _is_new(self, value: Any, names: _Names | None = None) -> bool:
        count = len(self._seen)
        self._seen.add((id(value), id(names)))
        return len(self._seen) > count

    def _unique(self, name: str) -> str:
        name = f"{name}#{len(self._names)}" if name in self._names else name
        self._names.add(name)
        return name

    def _parts(self, name: str, value: Any, names: _Names) -> Iterator[_Part]:
        kind = type(value)
        if kind is FunctionType:
            yield from self._of_function(value, is_callee=self._file is not None)
        elif issubclass(kind, ModuleType):
            if type(file := vars(value).get("__file__")) is str and self._is_script(file):
                yield from self._of_object(name, value, names)
        elif kind is MethodType:
            yield from self._of_method(name or "self", value.__self__, value.__func__)
        elif kind is functools.partial:
            yield name, value.func, names
            for key, each in (*enumerate(value.args), *value.keywords.items()):
                yield f"args[{key}]" if type(key) is int else key, each, self._first
        elif kind in (list, tuple, dict):
            items = value.values() if kind is dict else value
            if len(value) <= _MAX_ITEMS or _is_state(next(iter(items))):
                for key, each in list(value.items() if kind is dict else enumerate(value)):
                    yield f"{name}[{key!r}]" if type(key) in (int, str) else name, each, names
        else:
            self._objects.setdefault(id(value), (name or "self", value))
            yield from self._of_object(name or "self", value, names)

    def _is_script(self, file: str) -> bool:
        return self._file in (None, file) or not _is_library(file)

    def _of_function(self, function: Any, *, is_callee: bool) -> Iterator[_Part]:
        function = _unwrapped(function)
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
        method = _unwrapped(method)
        names: _Names = ()
        if type(method) is FunctionType and self._is_script(method.__code__.co_filename):
            names = _names_in(method.__code__)
            yield from self._of_function(method, is_callee=False)
        yield name, owner, names

    def _of_object(self, name: str, value: Any, names: _Names) -> Iterator[_Part]:
        try:
            attributes = object.__getattribute__(value, "__dict__")
        except AttributeError:
            return
        for key in (*names, "__call__"):
            if key in attributes:
                yield f"{name}.{key}", attributes[key], names
            elif type(method := getattr(type(value), key, None)) is FunctionType:
                yield from self._of_method(name, value, method)


@functools.lru_cache(maxsize=1024)
def _is_library(file: str) -> bool:
    return is_library(file) or file.startswith(_PACKAGE)


def _is_trainable(tensor: torch.Tensor) -> bool:
    return type(tensor) in (torch.Tensor, nn.Parameter) and tensor.requires_grad and tensor.is_leaf


def _is_state(value: Any) -> bool:
    return issubclass(type(value), nn.Module) or _is_trainable(value)


def _unwrapped(function: Any) -> Any:
    """Returns the function without its decorators, such as ``torch.no_grad``."""
    while type(function) is FunctionType and "__wrapped__" in vars(function):
        function = vars(function)["__wrapped__"]
    return function


@functools.lru_cache(maxsize=1024)
def _names_in(code: CodeType) -> _Names:
    """Includes the names in the code of inner functions."""
    inner = (_names_in(each) for each in code.co_consts if isinstance(each, CodeType))
    return tuple(dict.fromkeys(chain(code.co_names, *inner)))
