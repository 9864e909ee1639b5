"""Finds the random number generators that an object holds, or that a dataset can reach."""

from __future__ import annotations

import functools
import random
import types
from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from itertools import islice
from typing import Any

import numpy
import torch
from torch.utils.data import Dataset

from hora.torch.reference_search import (
    MAX_DEPTH,
    Names,
    ReferenceSearch,
    is_script_class,
    unwrapped,
)

_MAX_DEPTH = 16
# A container may hold all samples. The search leaves it after so many items without a generator.
_MAX_ITEMS = 100
_PLAIN = frozenset({type(None), bool, int, float, str, bytes, torch.Tensor, numpy.ndarray})
_GENERATORS = torch.Generator, random.Random, numpy.random.RandomState, numpy.random.Generator
_CONTAINERS: tuple[Any, ...] = list, tuple, deque, dict


def find_generators(value: object) -> list[Any]:
    """Returns the generators in the attributes of ``value``, in an order that all ranks share.

    The search enters containers, bound methods, partial functions and closures. It does not enter
    modules, classes or the global variables of a function.
    """
    search = _AttributeSearch()
    search.add(value)
    return search.found


def find_dataset_generators(dataset: object) -> list[Any]:
    """Returns the result of ``find_generators``, and then those that the dataset's code can reach.

    These are in the attributes of classes, and in the global variables that the methods and
    functions name. Of a library's code, only the methods of datasets are read.
    """
    search = _AttributeSearch()
    search.add(dataset)
    held, code = len(search.found), _CodeSearch(search)
    for each in search.code:  # the list grows
        code.add(each)
    return [*search.found[:held], *filter(_needs_seed, search.found[held:])]


class _AttributeSearch:
    """Reads all stored attributes, because a library reaches its generators in many ways.

    Attributes:
        found: The generators.
        code: The classes and the functions that the search has met.
    """

    def __init__(self) -> None:
        self.found: list[Any] = []
        self.code: list[Any] = []
        self._depths: dict[int, int] = {}  # the greatest that remained at each object, by its ID

    def add(self, value: Any, depth: int = _MAX_DEPTH) -> None:
        """Searches a further object."""
        kind, found = type(value), self.found
        if self._depths.get(id(value), 0) >= depth or issubclass(kind, types.ModuleType):
            return
        if _is_generator(value):
            self._depths[id(value)] = _MAX_DEPTH
            found.append(value)
            return
        if issubclass(kind, type):
            self._add_class(value)
            return
        if id(kind) not in self._depths:
            self._add_class(kind)
        if kind is types.FunctionType and id(value) not in self._depths:
            self.code.append(value)
        self._depths[id(value)] = depth
        for each in _attributes(value):
            if type(each) not in _PLAIN:
                self.add(each, depth - 1)
        if base := next((each for each in _CONTAINERS if issubclass(kind, each)), None):
            items, count = iter(dict.values(value)) if base is dict else base.__iter__(value), -1
            while count < len(found):
                count = len(found)
                for each in list(islice(items, _MAX_ITEMS)):  # another thread may change a cache
                    if type(each) not in _PLAIN:
                        self.add(each, depth - 1)

    def _add_class(self, kind: Any) -> None:
        for base in kind.__mro__:
            if id(base) not in self._depths:
                self._depths[id(base)] = _MAX_DEPTH
                self.code.append(base)


class _CodeSearch(ReferenceSearch):
    """Passes the objects to which classes and functions refer to an ``_AttributeSearch``."""

    def __init__(self, attributes: _AttributeSearch) -> None:
        super().__init__()
        self._attributes = attributes

    def add(self, code: Any) -> None:
        """Searches a function, or one class without its bases."""
        self._file = ""
        if type(code) is types.FunctionType:
            self._enter("", code, (), MAX_DEPTH)
            return
        is_dataset = Dataset in code.__mro__
        is_read = is_dataset or is_script_class(code)
        for name, value in list(vars(code).items()):
            if _is_generator(value):
                self._attributes.add(value)
            elif is_read and name != "__init__":
                function = _function_of(value)
                is_own = is_dataset and type(function) is types.FunctionType
                self._file = function.__code__.co_filename if is_own else ""
                self._visit(name, function, (), MAX_DEPTH)

    def _visit(self, name: str, value: Any, names: Names, depth: int) -> None:
        if issubclass(type(value), types.ModuleType):  # that of a library is not entered
            for each in filter(_is_generator, map(vars(value).get, names)):
                self._attributes.add(each)
            self._enter(name, value, names, depth)
        elif type(value) is types.FunctionType:
            self._enter(name, value, (), depth)
        elif type(value) not in _PLAIN:
            self._attributes.add(value)


def _is_generator(value: Any) -> bool:
    kind = type(value)
    return issubclass(kind, _GENERATORS) and not issubclass(kind, random.SystemRandom)


def _needs_seed(generator: Any) -> bool:
    """Excludes the global generators, and that of a GPU in a forked worker, which cannot use it."""
    if isinstance(generator, torch.Generator) and generator.device.type != "cpu":
        has_gpu = torch.cuda.is_initialized()  # type: ignore[no-untyped-call]
        return has_gpu and generator not in torch.cuda.default_generators
    defaults = torch.default_generator, *find_generators((random.random, numpy.random.get_state))
    return all(generator is not each for each in defaults)


def _function_of(attribute: Any) -> Any:
    """Returns the function of a method or a property. Returns any other attribute as it is."""
    if type(attribute) in (staticmethod, classmethod):
        return unwrapped(attribute.__func__)
    return unwrapped(attribute.fget if type(attribute) is property else attribute)


def _attributes(value: Any) -> Iterable[Any]:
    """Reads only stored attributes, because a property or ``__getattr__`` may have effects."""
    kind = type(value)
    if kind in _CONTAINERS:
        return ()
    if kind in (types.MethodType, types.BuiltinMethodType):
        return [value.__self__]
    found: list[Any] = []
    if kind is types.FunctionType:
        found += value.__defaults__ or ()
        for cell in value.__closure__ or ():
            with suppress(ValueError):  # the cell is empty
                found.append(cell.cell_contents)
    elif issubclass(kind, functools.partial):
        found += value.func, *value.args, *value.keywords.values()
    with suppress(Exception):  # a proxy may compute even this attribute
        found += object.__getattribute__(value, "__dict__").values()
    for slot in _slots(kind):
        with suppress(AttributeError):
            found.append(slot.__get__(value))
    return found


def _slots(kind: type) -> list[types.MemberDescriptorType]:
    members = (x for base in kind.__mro__ if "__slots__" in vars(base) for x in vars(base).values())
    return [each for each in members if isinstance(each, types.MemberDescriptorType)]
