"""The process group that serves CPU tensors with hora and others with a backend of PyTorch."""

from __future__ import annotations

import copy
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from hora.legacy_c10d.process_group import (
    HoraProcessGroup,
    backend_type_of,
    in_split_order,
)
from hora.torch.distributed.communicator import GroupSpec
from hora.torch.distributed.device_group import routes_by_device, start_batch, start_p2p

# The methods that PyTorch's group forwards to its default backend, which is the accelerator's.
_DEFAULT_BACKEND_METHODS = (
    "_has_hooks", "_register_on_completion_hook", "_wait_for_pending_works",
    "_enable_collectives_timing", "_get_sequence_number_for_group",
)  # fmt: skip


@routes_by_device
class MixedProcessGroup(HoraProcessGroup):
    """A group such as "cpu:gloo,cuda:nccl", whose device group the program has chosen."""

    def __init__(self, spec: GroupSpec, device_group: Any) -> None:
        """Blocks until all ranks have joined. Raises ``HoraError`` on failure."""
        super().__init__(spec)
        self.bound_device_id = device_group.bound_device_id  # _adopt copies it to the backends
        self._adopt(device_group)
        self._name = device_group.name()
        self._devices = (*super()._device_types, *device_group._device_types)
        self._set_default_backend(backend_type_of(self._name))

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
        is_forwarded = backend_type == backend_type_of(self._name)
        group: Any = self.device_group if is_forwarded else super()
        return int(group._backend_id(backend_type))

    def batch_isend_irecv(self, operations: Sequence[dist.P2POp]) -> list[Any]:
        """Starts the operations, in one batch if the backend needs that to avoid a deadlock."""
        device = operations[0].tensor.device
        if self._is_forwarded(device) and self.get_backend(device).supports_coalescing:
            return [start_batch(self.device_group, operations)]
        return [start_p2p(self, operation) for operation in operations]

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
        ranks = in_split_order(ranks)  # as the device group does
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
            spec = self._spec_of_split(ranks, name, timeout or (opts or self.options)._timeout)
            assert spec is not None
            group = MixedProcessGroup(spec, part)
        group._set_group_name(name)
        group._set_group_desc(description)
        return group


def _forwarded(method: str) -> Callable[..., Any]:
    def call(self: MixedProcessGroup, *args: Any, **kwargs: Any) -> Any:
        return getattr(self.device_group, method)(*args, **kwargs)

    return call


for _method in _DEFAULT_BACKEND_METHODS:
    setattr(MixedProcessGroup, _method, _forwarded(_method))
