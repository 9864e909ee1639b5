"""Wraps ``ProcessGroup._register_backend``, and the methods that use a group's backends.

Reason: vLLM and torchft register a ``ProcessGroupGloo`` on a plain group, which accepts and calls
only C++ backends.
PyTorch versions: up to 2.15.
"""

from __future__ import annotations

import functools
import importlib
import weakref
from collections.abc import Callable, Iterable
from typing import Any, Protocol

# This module is imported while ``import torch`` is still running.
_c10d: Any = importlib.import_module("torch.distributed.distributed_c10d")


class Router(Protocol):
    """Decides which calls of one plain group go to hora. Does not keep that group alive."""

    def attribute(self, name: str, original: Callable[[], Any]) -> Any:
        """Returns the group's attribute ``name``. ``original`` returns PyTorch's value."""

    def group_for(self, arguments: Iterable[Any]) -> Any:
        """Returns hora's group if it serves the tensors in ``arguments``, else None."""


_routers: dict[int, Router] = {}  # by the id() of a plain group


def router_of(group: Any) -> Router | None:
    """Returns the router of a plain group that has a backend of hora, else None."""
    return _routers.get(id(group))


@functools.cache
def patch_register_backend() -> None:
    """Makes ``_register_backend`` call a backend's ``register_on`` method if it has one, once."""
    register = _c10d.ProcessGroup._register_backend

    def _register_backend(self: Any, device: Any, backend_type: Any, backend: Any = None) -> None:
        if hasattr(type(backend), "register_on"):
            backend.register_on(self, device)
        else:
            register(self, device, backend_type, backend)

    _c10d.ProcessGroup._register_backend = _register_backend


def set_router(group: Any, router: Router, names: Iterable[str]) -> None:
    """Makes ``router`` provide the attributes ``names`` of ``group``, until the group is freed."""
    members = vars(_c10d.ProcessGroup)
    for name in names:
        if name in members and not isinstance(members[name], _RoutedAttribute):
            setattr(_c10d.ProcessGroup, name, _RoutedAttribute(name, members[name]))
    _routers[id(group)] = router
    weakref.finalize(group, _routers.pop, id(group)).atexit = False


class _RoutedAttribute:
    """A descriptor that gives all other groups PyTorch's own attribute.

    A wrapper function would not do: pybind11 would take it for an override in every subclass.
    """

    def __init__(self, name: str, original: Any) -> None:
        self._name = name
        self._get = original.__get__
        self.__doc__ = original.__doc__

    def __get__(self, group: Any, owner: type | None = None) -> Any:
        if (router := _routers.get(id(group))) is None:
            return self._get(group, owner)
        return router.attribute(self._name, lambda: self._get(group, owner))
