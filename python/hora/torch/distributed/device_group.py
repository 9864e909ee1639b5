"""Forwarding of calls to a plain ``ProcessGroup`` for other devices, the *device group*."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any, TypeVar

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d

from hora.torch.distributed.collectives import Collectives
from hora.torch.distributed.methods import TENSOR_METHODS, first_tensor

_GroupClass = TypeVar("_GroupClass", bound=type)


class DeviceForwarding(Collectives):
    """Mixin for a group that may own a device group. That needs ``routes_by_device``."""

    device_group: Any = None  # PyTorch's group for the tensors that hora does not serve

    def device_group_for(self, method: str, arguments: Sequence[Any]) -> Any:
        """Returns the device group if it runs this call of ``method``, or None if hora does."""
        tensor = first_tensor(arguments)
        return None if tensor is None or tensor.is_cpu else self._route(method, tensor, arguments)

    def _route(self, method: str, tensor: torch.Tensor, arguments: Sequence[Any]) -> Any:
        """Implements ``device_group_for`` for a ``tensor`` that is not on the CPU."""
        return self._route_device(tensor.device)

    def _route_device(self, device: torch.device) -> Any:
        """Returns the device group if it serves ``device``, else None."""
        return self.device_group if self._is_forwarded(device) else None

    def _forward(self, group: Any, method: str, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        """Makes a call on the ``group`` that ``device_group_for`` has returned."""
        return getattr(group, method)(*args, **kwargs)

    def _is_forwarded(self, device: torch.device | str) -> bool:
        return self.device_group is not None and any(
            torch.device(device).type == each.type for each in self.device_group._device_types
        )

    def _is_traced(self) -> bool:
        """Returns whether a tracer makes the current call. A backend is below all tracers."""
        return False

    def _adopt(self, device_group: Any) -> None:
        """Sets the device group."""
        self.device_group = device_group

    def _device_groups(self) -> list[Any]:
        """Returns all groups of PyTorch that this group owns."""
        return [] if self.device_group is None else [self.device_group]

    def _start_coalescing(self, device: torch.device | None = None) -> None:
        group: Any = (device and self._route_device(device)) or super()
        group._start_coalescing(device)

    def _end_coalescing(self, device: torch.device | None = None) -> Any:
        group: Any = (device and self._route_device(device)) or super()
        return group._end_coalescing(device)

    def set_timeout(self, timeout: timedelta) -> None:
        """Sets the timeout of operations started from now on. Call this on every rank."""
        super().set_timeout(timeout)
        for group in self._device_groups():
            group.set_timeout(timeout)

    def shutdown(self) -> None:
        """Waits for the device group's operations, and leaves the group."""
        try:
            for group in self._device_groups():
                group.shutdown()
        finally:
            super().shutdown()

    def abort(self) -> None:
        """Fails the pending operations of all devices and shuts the group down."""
        groups = self._device_groups()
        device_group, self.device_group = self.device_group, None  # its shutdown could block
        try:
            super().abort()
        finally:
            self.device_group = device_group
            for group in groups:
                group.abort()


def routes_by_device(cls: _GroupClass) -> _GroupClass:
    """Makes the methods of a subclass consult ``device_group_for``, which slows each call."""
    for method in TENSOR_METHODS:
        setattr(cls, method, _routed(method, getattr(cls, method)))
    return cls


def _routed(method: str, on_hora: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(on_hora)
    def call(self: DeviceForwarding, *args: Any, **kwargs: Any) -> Any:
        group = self.device_group_for(method, (*args, *kwargs.values()) if kwargs else args)
        if group is None:
            return on_hora(self, *args, **kwargs)
        return self._forward(group, method, args, kwargs)

    return call


def start_batch(device_group: Any, operations: Sequence[dist.P2POp]) -> Any:
    """Starts the operations as one coalesced operation and returns its work."""
    device = operations[0].tensor.device
    device_group._start_coalescing(device)
    for operation in operations:
        start_p2p(device_group, operation)
    return device_group._end_coalescing(device)


def start_p2p(group: Any, operation: dist.P2POp) -> Any:
    """Starts one operation of a batch on ``group`` and returns its work."""
    tensor = operation.tensor
    start = group.send if operation.op is distributed_c10d.isend else group.recv
    real = torch.view_as_real(tensor) if tensor.is_complex() else tensor
    return start([real], operation.group_peer, operation.tag)
