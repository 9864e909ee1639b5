"""Wraps ``__new__``, ``create_device`` and ``_Options._devices`` of ``ProcessGroupGloo``.

Reason: vLLM, torchft and RPC construct the class themselves. A device does not reveal its network
interface, so the wrappers record the arguments from which it was created.
PyTorch versions: all.
"""

from __future__ import annotations

import socket
import weakref
from collections.abc import Callable
from datetime import timedelta
from typing import Any, NamedTuple


class Device(NamedTuple):
    """The arguments of ``create_device``. One of them is empty."""

    hostname: str
    interface: str


class Construction(NamedTuple):
    """The valid arguments of a call of ``ProcessGroupGloo``."""

    store: Any
    rank: int
    size: int
    options: Any  # a ``ProcessGroupGloo._Options``
    devices: tuple[Device, ...]  # empty if the program has not chosen any


_devices: weakref.WeakKeyDictionary[Any, Device] = weakref.WeakKeyDictionary()
# Options hold only the C++ half of their devices. This table keeps the Python half alive.
_devices_of_options: weakref.WeakKeyDictionary[Any, list[Any]] = weakref.WeakKeyDictionary()
# The options of hora's groups, which need no device of Gloo.
_interfaces_of_options: weakref.WeakKeyDictionary[Any, tuple[str, ...]] = (
    weakref.WeakKeyDictionary()
)


def record_interfaces(options: Any, interfaces: tuple[str, ...]) -> None:
    """Makes the constructor accept ``options`` without devices, and use ``interfaces`` for them."""
    _interfaces_of_options[options] = interfaces


def patch_gloo_constructor(c10d: Any, create: Callable[[Construction], Any]) -> None:
    """Makes ``ProcessGroupGloo(…)`` return the result of ``create``, unless that is None.

    Subclasses and invalid arguments are left to PyTorch.
    """
    gloo_class = c10d.ProcessGroupGloo
    allocate = gloo_class.__new__

    def construct(cls: type, *args: Any, **kwargs: Any) -> Any:
        try:
            construction = _parse(c10d, *args, **kwargs) if cls is gloo_class else None
        except TypeError:
            construction = None
        # Python calls __init__ only if the type of the result derives from ``cls``.
        return (construction and create(construction)) or allocate(cls)

    gloo_class.__new__ = staticmethod(construct)
    _record_devices(gloo_class)


def _parse(
    c10d: Any, /, store: Any, rank: int, size: int, *more: Any, **named: Any
) -> Construction | None:
    """Returns None or raises ``TypeError`` if the arguments are invalid."""
    if named.get("enable_reconfigure") is False:
        del named["enable_reconfigure"]
    last, *extra = *more, *named.values(), c10d.default_pg_timeout
    if len(extra) > 1 or not isinstance(store, c10d.Store) or rank not in range(size):
        return None
    options_class = c10d.ProcessGroupGloo._Options
    if isinstance(last, options_class) and named.keys() <= {"options"}:
        if last in _interfaces_of_options:
            devices = tuple(Device("", interface) for interface in _interfaces_of_options[last])
        elif last._devices:
            devices = tuple(_devices[device] for device in last._devices if device in _devices)
        else:
            return None
        return Construction(store, int(rank), int(size), last, devices)
    if isinstance(last, (timedelta, float)) and named.keys() <= {"timeout"}:
        options = options_class()
        options._timeout = last
        return Construction(store, int(rank), int(size), options, ())
    return None


def _record_devices(gloo_class: Any) -> None:
    original = gloo_class.create_device
    devices_property = gloo_class._Options._devices

    def create_device(hostname: str = "", interface: str = "", *args: Any, **kwargs: Any) -> Any:
        device = original(hostname, interface, *args, **kwargs)
        _devices[device] = Device(hostname, "" if hostname else interface)
        return device

    def set_devices(options: Any, devices: Any) -> None:
        devices_property.fset(options, devices)
        _devices_of_options[options] = list(devices)
        _interfaces_of_options.pop(options, None)

    def get_devices(options: Any) -> Any:
        # A device starts a thread and resolves a name, so it is created only if a program reads it.
        if (interfaces := _interfaces_of_options.get(options)) is not None:
            names = [name for _, name in socket.if_nameindex()]
            chosen = [
                create_device(interface=each) if each in names else create_device(hostname=each)
                for each in interfaces
            ]
            set_devices(options, chosen or [gloo_class.create_default_device()])
        return devices_property.fget(options)

    gloo_class.create_device = staticmethod(create_device)
    gloo_class._Options._devices = property(get_devices, set_devices)
