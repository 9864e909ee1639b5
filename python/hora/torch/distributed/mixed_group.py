"""Process groups that serve CPU tensors with hora and other tensors with a backend of PyTorch.

A backend plugin that returns a ``ProcessGroup`` replaces the whole group, and PyTorch has no Python
base class for the backend of one device. hora's group therefore owns a plain ``ProcessGroup`` for
the other devices, the *device group*, and forwards their calls to it unchanged.
"""

from __future__ import annotations

import copy
import functools
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d

from hora.torch.distributed.communicator import GroupSpec
from hora.torch.distributed.methods import TENSOR_METHODS, first_tensor
from hora.torch.distributed.process_group import HoraProcessGroup

# The methods that PyTorch's group forwards to its default backend, which is the accelerator's.
_DEFAULT_BACKEND_METHODS = (
    "_has_hooks", "_register_on_completion_hook", "_wait_for_pending_works",
    "_enable_collectives_timing", "_get_sequence_number_for_group",
)  # fmt: skip


class RoutingProcessGroup(HoraProcessGroup):
    """A group that forwards calls to its device group. Subclasses decide which calls."""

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

    def _is_forwarded(self, device: torch.device | str) -> bool:
        devices = () if self.device_group is None else self.device_group._device_types
        return any(torch.device(device).type == each.type for each in devices)

    def _adopt(self, device_group: Any) -> None:
        """Sets the device group, and shows its backends to the C++ code that looks them up."""
        self.device_group = device_group
        for device in device_group._device_types:
            backend = device_group._get_backend(device)
            self._register_backend(device, _backend_type(backend.name()), backend)

    def get_backend(self, device: torch.device | str) -> Any:
        """Returns the backend for ``device``: the device group's, or hora's."""
        if self._is_forwarded(device):
            return self.device_group._get_backend(torch.device(device))
        return super().get_backend(device)

    def _start_coalescing(self, device: torch.device) -> None:
        group: Any = self._route_device(device) or super()
        group._start_coalescing(device)

    def _end_coalescing(self, device: torch.device) -> Any:
        group: Any = self._route_device(device) or super()
        return group._end_coalescing(device)

    def batch_isend_irecv(self, operations: Sequence[dist.P2POp]) -> list[Any]:
        """Starts the operations, in one batch if the backend needs that to avoid a deadlock."""
        device = operations[0].tensor.device
        if self._is_forwarded(device) and self.get_backend(device).supports_coalescing:
            return [start_batch(self.device_group, operations)]
        return [start_p2p(self, operation) for operation in operations]

    def set_timeout(self, timeout: timedelta) -> None:
        """Sets the timeout of operations started from now on. Call this on every rank."""
        super().set_timeout(timeout)
        if self.device_group is not None:
            self.device_group.set_timeout(timeout)

    def shutdown(self) -> None:
        """Waits for the device group's operations, and leaves the group."""
        try:
            if self.device_group is not None:
                self.device_group.shutdown()
        finally:
            super().shutdown()

    def abort(self) -> None:
        """Fails the pending operations of all devices and shuts the group down."""
        device_group, self.device_group = self.device_group, None  # its shutdown could block
        try:
            super().abort()
        finally:
            self.device_group = device_group
            if device_group is not None:
                device_group.abort()


class MixedProcessGroup(RoutingProcessGroup):
    """A group such as "cpu:gloo,cuda:nccl", whose device group the program has chosen."""

    def __init__(self, spec: GroupSpec, device_group: Any) -> None:
        """Blocks until all ranks have joined. Raises ``HoraError`` on failure."""
        super().__init__(spec)
        self.bound_device_id = device_group.bound_device_id  # _adopt copies it to the backends
        self._adopt(device_group)
        self._name = device_group.name()
        self._devices = (*super()._device_types, *device_group._device_types)
        self._set_default_backend(_backend_type(self._name))

    def name(self) -> str:
        """Returns the name of the accelerator's backend, as PyTorch's group does."""
        return str(self._name)

    getBackendName = name  # for C++

    @property
    def _device_types(self) -> list[torch.device]:
        return list(self._devices)

    @property
    def use_pg_for_symm_mem_rendezvous(self) -> bool:
        """Whether the device group exchanges the metadata of symmetric memory."""
        return bool(self.device_group.use_pg_for_symm_mem_rendezvous)

    @use_pg_for_symm_mem_rendezvous.setter
    def use_pg_for_symm_mem_rendezvous(self, value: bool) -> None:
        self.device_group.use_pg_for_symm_mem_rendezvous = value

    def _backend_id(self, backend_type: Any) -> int:
        is_forwarded = backend_type == _backend_type(self._name)
        group: Any = self.device_group if is_forwarded else super()
        return int(group._backend_id(backend_type))

    def barrier(self, *args: Any, **kwargs: Any) -> Any:
        """Runs the barrier on the device of the options, or else on the default backend."""
        device = getattr(kwargs.get("opts", args[0] if args else None), "device", None)
        is_forwarded = self._is_forwarded(device) if device else self._name in ("nccl", "xccl")
        group: Any = self.device_group if is_forwarded else super()
        return group.barrier(*args, **kwargs)

    def split_group(  # noqa: PLR0917 - PyTorch's signature
        self,
        ranks: Sequence[int],
        timeout: timedelta | None = None,
        opts: Any = None,
        group_name: str | None = None,
        group_desc: str | None = None,
        device_types: Sequence[torch.device] | None = None,
    ) -> Any:
        """Splits both halves of the group, or only the device group if the CPU is not listed."""
        ranks = sorted(ranks)  # as the device group does
        name, description = self._labels_of_split(group_name, group_desc)
        backend = self.get_backend(self.device_group._device_types[0])
        # The split modifies its options. Non-members take part in it too.
        part = self.device_group.split_group(
            ranks,
            timeout,
            opts or copy.deepcopy(backend.options),
            f"{name}:{ranks[0]}",
            description,
        )
        if part is None:
            return None
        part.bound_device_id = self.bound_device_id
        if device_types and torch.device("cpu") not in device_types:
            group = part
        else:
            spec = self._spec_of_split(ranks, name, timeout, opts)
            assert spec is not None
            group = MixedProcessGroup(spec, part)
        group._set_group_name(name)
        group._set_group_desc(description)
        return group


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


def _backend_type(name: str) -> Any:
    return dist.Backend.backend_type_map.get(name, dist.ProcessGroup.BackendType.CUSTOM)


def _routed(method: str) -> Callable[..., Any]:
    """Returns a method that calls hora or the device group, depending on its tensors."""
    on_hora = getattr(HoraProcessGroup, method)

    @functools.wraps(on_hora)
    def call(self: RoutingProcessGroup, *args: Any, **kwargs: Any) -> Any:
        group = self.device_group_for(method, (*args, *kwargs.values()) if kwargs else args)
        if group is None:
            return on_hora(self, *args, **kwargs)
        return getattr(group, method)(*args, **kwargs)

    return call


def _forwarded(method: str) -> Callable[..., Any]:
    def call(self: MixedProcessGroup, *args: Any, **kwargs: Any) -> Any:
        return getattr(self.device_group, method)(*args, **kwargs)

    return call


for _method in TENSOR_METHODS:
    setattr(RoutingProcessGroup, _method, _routed(_method))
for _method in _DEFAULT_BACKEND_METHODS:
    setattr(MixedProcessGroup, _method, _forwarded(_method))
