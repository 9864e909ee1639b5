"""Takes containers apart, and rebuilds them with other values and with their own types.

Lists, tuples, mappings, namedtuples and dataclasses are containers.
"""

from __future__ import annotations

import copy
import dataclasses
from collections import UserDict
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import torch


class Step(NamedTuple):
    """The place of an item in its container."""

    position: int
    key: Any  # an index, a key, or the name of a field
    is_field: bool = False


Path = tuple[Step, ...]


def is_namedtuple(value: object) -> bool:
    """Returns whether ``value`` is a tuple with named fields."""
    return isinstance(value, tuple) and hasattr(value, "_fields")


def is_container(value: object) -> bool:
    """Returns whether ``value`` is a list, a tuple, a mapping or a dataclass."""
    if isinstance(value, (torch.Tensor, torch.nn.Module, type)):
        return False
    return isinstance(value, (list, tuple, Mapping)) or dataclasses.is_dataclass(value)


def flatten(
    value: Any, enters: Callable[[Any], bool] = is_container, path: Path = ()
) -> list[tuple[Path, Any]]:
    """Returns the leaves with their paths. A leaf is a value for which ``enters`` is false.

    The order does not depend on that of a mapping's keys, which may differ between the ranks.
    """
    if not enters(value):
        return [(path, value)]
    items = items_of(value)
    if len(items) > 1 and isinstance(value, Mapping):
        items.sort(key=lambda item: repr(item[0].key))
    return [leaf for step, item in items for leaf in flatten(item, enters, (*path, step))]


def replace(value: Any, leaves: Iterable[tuple[Path, Any]]) -> Any:
    """Returns ``value`` with other leaves. It copies only the containers on their paths."""
    by_step: dict[Step, list[tuple[Path, Any]]] = {}
    for path, leaf in leaves:
        if not path:
            return leaf
        by_step.setdefault(path[0], []).append((path[1:], leaf))
    if not by_step:
        return value
    items = items_of(value)
    values = [replace(item, by_step[step]) if step in by_step else item for step, item in items]
    return with_items(value, values)


def items_of(container: Any) -> list[tuple[Step, Any]]:
    """Returns the items of a container in its own order."""
    if isinstance(container, (list, tuple)):
        if is_namedtuple(container):
            names = container._fields  # type: ignore[union-attr]
            return [(Step(i, names[i], True), each) for i, each in enumerate(container)]
        return [(Step(i, i), each) for i, each in enumerate(container)]
    if isinstance(container, Mapping):
        return [(Step(i, key), each) for i, (key, each) in enumerate(container.items())]
    names = _attribute_names(container)
    return [(Step(i, name, True), getattr(container, name)) for i, name in enumerate(names)]


def with_items(container: Any, values: Sequence[Any]) -> Any:
    """Returns a container of the same type that has these values in place of ``items_of``."""
    kind = type(container)
    if isinstance(container, tuple):
        return kind._make(values) if is_namedtuple(container) else kind(values)
    if kind is dict:
        return dict(zip(container, values, strict=True))
    if isinstance(container, Mapping) and not isinstance(container, (dict, UserDict)):
        return kind(dict(zip(container, values, strict=True)))  # a copy might share the items
    result = copy.copy(container)
    if isinstance(container, list):
        result[:] = values
    elif isinstance(container, Mapping):
        attributes = getattr(result, "__dict__", {})
        for (key, old), value in zip(container.items(), values, strict=True):
            result[key] = value
            if key in attributes and attributes[key] is old:  # the class mirrors its items
                attributes[key] = value
    else:
        for name, value in zip(_attribute_names(container), values, strict=True):
            object.__setattr__(result, name, value)  # the dataclass may be frozen
    return result


def path_text(root: str, path: Path) -> str:
    """Returns the expression by which messages refer to a leaf, such as ``batch['labels']``."""
    for each in path:
        root += f".{each.key}" if each.is_field else f"[{each.key!r}]"
    return root


def _attribute_names(instance: Any) -> list[str]:
    """Returns the fields of a dataclass, and the attributes that its methods have added."""
    fields = [each.name for each in dataclasses.fields(instance) if hasattr(instance, each.name)]
    return list(dict.fromkeys([*fields, *getattr(instance, "__dict__", ())]))
