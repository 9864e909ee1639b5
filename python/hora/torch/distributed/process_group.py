"""hora's subclass of ``torch.distributed.ProcessGroup``.

A backend plugin that returns a ``ProcessGroup`` replaces the whole group, and PyTorch has no Python
base class for the backend of one device. hora's group may therefore own a plain ``ProcessGroup``
for other devices, the *device group*, and forward their calls to it unchanged.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any, NoReturn, TypeVar

import torch
from torch._C import _distributed_c10d as c10d
from torch._C._distributed_c10d import PrefixStore
from torch.distributed import Backend, ProcessGroup

from hora.errors import UsageError
from hora.torch.distributed.collectives import Collectives
from hora.torch.distributed.communicator import GroupSpec
from hora.torch.distributed.gloo_backend import GlooBackend
from hora.torch.distributed.methods import TENSOR_METHODS, first_tensor
from hora.torch.distributed.tracing import install_operator_kernels

# Typed as Any because the base methods have overloads that only C++ and old scripts use.
_Base: Any = ProcessGroup
_GroupClass = TypeVar("_GroupClass", bound=type)


def _unsupported(limitation: str) -> Any:
    """Returns a method that raises ``UsageError``; the inherited one would report no backend."""

    def raise_unsupported(*_: Any, **__: Any) -> NoReturn:
        raise UsageError(f"hora's process groups {limitation}")

    return raise_unsupported


class _PlaceholderBackend(c10d.Backend):
    """The default backend that PyTorch 2.15 asks for its features. It runs no operation."""

    def getBackendName(self) -> str:
        return "hora"


class HoraProcessGroup(Collectives, _Base):  # type: ignore[misc]
    """The process group that ``init_process_group("hora")`` and ``new_group`` create.

    Only subclasses with ``routes_by_device`` have a device group.
    """

    device_group: Any = None  # PyTorch's group for the tensors that hora does not serve

    def __init__(self, membership: GroupSpec) -> None:
        """Blocks until all ranks have joined. Raises ``HoraError`` on failure."""
        super().__init__(membership.rank, membership.size)
        self._labels = {"name": "", "desc": ""}
        self._splits = 0
        if torch.__version__ >= "2.15":
            self._placeholder = _PlaceholderBackend(membership.rank, membership.size)
            default_type = ProcessGroup.BackendType.UNDEFINED
            self._register_backend(torch.device("meta"), default_type, self._placeholder)
        self._initialize(membership)

    def _initialize(self, membership: GroupSpec) -> None:
        self._connect(membership)

    def name(self) -> str:
        """Returns "hora", or "gloo" if the group replaces a Gloo group.

        PyTorch's C++ code must not see "gloo": DDP would then look for a ``ProcessGroupGloo``.
        """
        return self._spec.backend

    def _get_backend_name(self) -> str:
        return self.name()

    @property
    def _device_types(self) -> list[torch.device]:
        return [torch.device(device) for device in self._spec.devices]

    def setGroupName(self, name: str) -> None:
        """Sets the group's name. PyTorch calls this once."""
        self._labels["name"] = name
        self._publish_labels()

    def getGroupName(self) -> str:
        """Returns the name that PyTorch assigned to the group."""
        return self._labels["name"]

    def setGroupDesc(self, description: str) -> None:
        """Sets the group's description. PyTorch calls this once."""
        self._labels["desc"] = description
        self._publish_labels()

    def getGroupDesc(self) -> str:
        """Returns the description that the user gave the group."""
        return self._labels["desc"]

    group_name = property(getGroupName)
    group_desc = property(getGroupDesc)

    def eager_connect_single_device(self, device: torch.device) -> None:
        """Binds the group to ``device``. PyTorch calls this for ``device_id=``."""
        self.bound_device_id = device

    def get_group_store(self) -> Any:
        """Returns the store used for rendezvous."""
        return self._spec.store

    def get_backend(self, device: torch.device | str) -> Any:
        """Returns the backend for ``device``: the device group's, or hora's."""
        if self._is_forwarded(device):
            return self.device_group._get_backend(torch.device(device))
        return self._own_backend(device)

    def _own_backend(self, device: torch.device | str) -> Any:
        """Returns the group itself, or a stand-in for Gloo's backend."""
        if (kind := torch.device(device).type) not in self._spec.devices:
            raise RuntimeError(f"No backend type associated with device type {kind}")  # as PyTorch
        return GlooBackend.of(self) if self._spec.backend == "gloo" else self

    def _get_backend(self, device: torch.device | str) -> Any:
        return self.get_backend(device)

    def _backend_id(self, backend_type: Any) -> int:
        return int(self._id())

    def boxed(self) -> Any:
        """Returns the group as an argument for the ``c10d`` operators."""
        install_operator_kernels()
        return _Base.boxed(self)

    # --- The device group -------------------------------------------------------------------------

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
        return self.device_group is not None and any(
            torch.device(device).type == each.type for each in self.device_group._device_types
        )

    def _adopt(self, device_group: Any) -> None:
        """Sets the device group, and shows its backends to the C++ code that looks them up."""
        self.device_group = device_group
        for device in device_group._device_types:
            backend = device_group._get_backend(device)
            self._register_backend(device, backend_type_of(backend.name()), backend)

    def _start_coalescing(self, device: torch.device) -> None:
        group: Any = self._route_device(device) or super()
        group._start_coalescing(device)

    def _end_coalescing(self, device: torch.device) -> Any:
        group: Any = self._route_device(device) or super()
        return group._end_coalescing(device)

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

    # --- Unsupported features --------------------------------------------------------------------

    supports_reconfigure = supports_window = use_pg_for_symm_mem_rendezvous = False
    get_reconfigure_handle = reconfigure = _unsupported(
        "have fixed ranks unless created with init_process_group(…, enable_reconfigure=True)"
    )
    merge_remote_group = _unsupported("cannot be merged; create a new group")
    new_window = _unsupported("do not support windows")
    _register_on_completion_hook = _unsupported("do not support hooks")
    register_abort_hook = register_pre_hook = register_post_hook = _register_on_completion_hook
    unregister_abort_hook = unregister_pre_hook = unregister_post_hook = register_abort_hook

    def _has_hooks(self) -> bool:
        return False

    def _wait_for_pending_works(self) -> None:
        """Does nothing: only hooks need this."""

    # --- Subgroups -------------------------------------------------------------------------------

    def split_group(  # noqa: PLR0917 - PyTorch's signature
        self,
        ranks: Sequence[int],
        timeout: timedelta | None = None,
        opts: Any = None,
        group_name: str | None = None,
        group_desc: str | None = None,
        device_types: Sequence[torch.device] | None = None,
    ) -> HoraProcessGroup | None:
        """Returns the subgroup of ``ranks``, in that order, or None on a non-member.

        Every rank must call this, each with the ranks of its own subgroup.
        """
        name, description = self._labels_of_split(group_name, group_desc)
        spec = self._spec_of_split(ranks, name, timeout, opts)
        if spec is None:
            return None
        group = self._create_subgroup(spec)
        group.setGroupName(name)
        group.setGroupDesc(description)
        return group

    def _labels_of_split(self, name: str | None, description: str | None) -> tuple[str, str]:
        """Counts a split and returns the name and the description of its subgroup."""
        self._splits += 1
        suffix = f":split:{self._splits}"
        return name or self.getGroupName() + suffix, description or self.getGroupDesc() + suffix

    def _spec_of_split(
        self, ranks: Sequence[int], name: str, timeout: timedelta | None, opts: Any
    ) -> GroupSpec | None:
        # The disjoint subgroups of one split may have the same name.
        store = PrefixStore(f"{name}/{min(ranks, default=0)}/", self._spec.store)
        return self._spec.subgroup(ranks, store, timeout or (opts or self.options)._timeout, name)

    def _create_subgroup(self, spec: GroupSpec) -> HoraProcessGroup:
        return HoraProcessGroup(spec)


def routes_by_device(cls: _GroupClass) -> _GroupClass:
    """Makes the methods of a subclass consult ``device_group_for``, which slows each call."""
    for method in TENSOR_METHODS:
        setattr(cls, method, _routed(method))
    return cls


def _routed(method: str) -> Callable[..., Any]:
    on_hora = getattr(HoraProcessGroup, method)

    @functools.wraps(on_hora)
    def call(self: HoraProcessGroup, *args: Any, **kwargs: Any) -> Any:
        group = self.device_group_for(method, (*args, *kwargs.values()) if kwargs else args)
        if group is None:
            return on_hora(self, *args, **kwargs)
        return getattr(group, method)(*args, **kwargs)

    return call


def backend_type_of(name: str) -> Any:
    """Returns PyTorch's ``BackendType`` for the name of a backend."""
    return Backend.backend_type_map.get(name, ProcessGroup.BackendType.CUSTOM)


def in_split_order(ranks: Sequence[int]) -> list[int]:
    """Returns the members of a split in the order of their new ranks. PyTorch 2.13 sorts them."""
    return list(ranks) if torch.__version__ >= "2.14" else sorted(ranks)
