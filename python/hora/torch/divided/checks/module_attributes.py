"""Lets a further forward pass run without an effect on the attributes of its modules."""

from __future__ import annotations

import copy
from collections import OrderedDict
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import nn
from torch.nn.modules.lazy import LazyModuleMixin

Attributes = dict[nn.Module, dict[str, Any]]


def attributes_of(modules: Iterable[nn.Module]) -> Attributes:
    """Returns the attributes of the modules, except those of lazy ones, without a copy."""
    return {each: vars(each) for each in modules if not isinstance(each, LazyModuleMixin)}


@contextmanager
def using_copies(attributes: Attributes) -> Iterator[None]:
    """Returns a context in which the modules have copies of these attributes.

    Writing the old values back into a buffer would invalidate the graphs that have saved it.
    """
    own = {each: dict(vars(each)) for each in attributes}
    _assign(copied(attributes))
    try:
        yield
    finally:
        _assign(own)


def copied(attributes: Attributes) -> Attributes:
    """Copies the buffers, lists and dicts, which a forward pass may change in place."""
    copies: dict[int, torch.Tensor] = {}  # modules may share a buffer

    def copy_of(value: Any) -> Any:
        if type(value) is torch.Tensor and not value.requires_grad:
            if id(value) not in copies:
                with torch.inference_mode(value.is_inference()):
                    copies[id(value)] = value.clone()
            return copies[id(value)]
        if type(value) in (dict, OrderedDict):
            items = value.items()
            return type(value)((key, x if isinstance(x, dict) else copy_of(x)) for key, x in items)
        return copy.copy(value) if type(value) in (list, set) else value

    return {
        module: {name: copy_of(value) for name, value in own.items()}
        for module, own in attributes.items()
    }


def _assign(attributes: Attributes) -> None:
    for module, own in attributes.items():
        for name in vars(module).keys() - own.keys():
            del vars(module)[name]
        vars(module).update(own)
