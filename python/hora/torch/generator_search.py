"""Finds the random number generators that an object holds, as an augmentation library does."""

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
    found: list[Any] = []
    _search(value, _MAX_DEPTH, {}, found)
    return found


def _search(value: Any, depth: int, seen: dict[int, int], found: list[Any]) -> None:
    """``seen`` has the greatest depth that remained at each visited object, by its ID."""
    kind = type(value)
    if seen.get(id(value), 0) >= depth or issubclass(kind, (type, types.ModuleType)):
        return
    if issubclass(kind, _GENERATORS) and not issubclass(kind, random.SystemRandom):
        seen[id(value)] = _MAX_DEPTH
        found.append(value)
        return
    seen[id(value)] = depth
    for each in _attributes(value):
        if type(each) not in _PLAIN:
            _search(each, depth - 1, seen, found)
    if base := next((each for each in _CONTAINERS if issubclass(kind, each)), None):
        items, count = iter(dict.values(value)) if base is dict else base.__iter__(value), -1
        while count < len(found):
            count = len(found)
            for each in list(islice(items, _MAX_ITEMS)):  # another thread may change a cache
                if type(each) not in _PLAIN:
                    _search(each, depth - 1, seen, found)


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
