"""hora's subclass of ``torch.distributed.ProcessGroup``.

A backend plugin that returns a ``ProcessGroup`` replaces the whole group, including the backends of
other devices. hora's group therefore forwards their calls to its device group.
"""

from __future__ import annotations

import functools
from collections.abc import Sequence
from datetime import timedelta
from typing import Any, NoReturn

import torch
from torch._C import _distributed_c10d as c10d
from torch.distributed import Backend, ProcessGroup

from hora.errors import UsageError
from hora.legacy_c10d.gloo_backend import GlooBackend
from hora.legacy_c10d.patches.ddp_builtin_hook import patch_builtin_hook
from hora.legacy_c10d.patches.ddp_reducer import patch_reducer
from hora.legacy_c10d.patches.functional_ops import register_kernels
from hora.legacy_c10d.tracing import (
    call_operator,
    can_call_operator,
    install_operator_kernels,
    is_traced,
    needs_dispatcher,
    register_work,
)
from hora.torch.distributed.collectives import backend_of
from hora.torch.distributed.communicator import GroupSpec
from hora.torch.distributed.device_group import DeviceForwarding
from hora.torch.distributed.work import Work
from hora.torch.operations.profiling import profiling

# Typed as Any because the base methods have overloads that only C++ and old scripts use.
_Base: Any = ProcessGroup


def _unsupported(limitation: str) -> Any:
    """Returns a method that raises ``UsageError``; the inherited one would report no backend."""

    def raise_unsupported(*_: Any, **__: Any) -> NoReturn:
        raise UsageError(f"hora's process groups {limitation}")

    return raise_unsupported


class _PlaceholderBackend(c10d.Backend):
    """The default backend that PyTorch 2.15 asks for its features. It runs no operation."""

    def getBackendName(self) -> str:
        return "hora"

    def _enable_collectives_timing(self) -> None:
        pass


class _GroupType(type(ProcessGroup)):  # type: ignore[misc]
    """Lets ``isinstance(group, HoraProcessGroup)`` test for hora on every release of PyTorch."""

    def __instancecheck__(cls, instance: Any) -> bool:
        if cls is HoraProcessGroup and isinstance(instance, ProcessGroup):
            return backend_of(instance) is not None
        return bool(super().__instancecheck__(instance))


class HoraProcessGroup(DeviceForwarding, _Base, metaclass=_GroupType):  # type: ignore[misc]
    """The process group that ``init_process_group("hora")`` and ``new_group`` create.

    From PyTorch 2.16 on, they create a plain ``ProcessGroup`` with a backend of hora.
    ``isinstance`` takes such a group for a ``HoraProcessGroup``.
    """

    def __init__(self, membership: GroupSpec) -> None:
        """Blocks until all ranks have joined. Raises ``HoraError`` on failure."""
        super().__init__(membership.rank, membership.size)
        self._labels = {"name": "", "desc": ""}
        self._splits = 0
        if torch.__version__ >= "2.15":
            self._placeholder = _PlaceholderBackend(membership.rank, membership.size)
            default_type = ProcessGroup.BackendType.UNDEFINED
            self._register_backend(torch.device("meta"), default_type, self._placeholder)
        register_kernels()
        patch_reducer(Work)
        patch_builtin_hook()
        self._initialize(membership)

    def name(self) -> str:
        """Returns "hora", or "gloo" if the group replaces a Gloo group.

        PyTorch's C++ code must not see "gloo": DDP would then look for a ``ProcessGroupGloo``.
        """
        return self._spec.backend

    def getBackendName(self) -> str:
        """Returns "hora"."""
        return "hora"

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

    @functools.cached_property
    def _options(self) -> Any:
        options = super()._options
        options.group_name = self.group_name
        if self is not backend_of(torch.distributed.group.WORLD):
            options.global_ranks_in_group = list(self._spec.ranks)
        return options

    def eager_connect_single_device(self, device: torch.device) -> None:
        """Binds the group to ``device``. PyTorch calls this for ``device_id=``."""
        self.bound_device_id = device

    def get_group_store(self) -> Any:
        """Returns the store used for rendezvous."""
        return self._spec.store

    def get_backend(self, device: torch.device | str) -> Any:
        """Returns the device group's backend, this group, or a stand-in for Gloo's backend."""
        if self._is_forwarded(device):
            return self.device_group._get_backend(torch.device(device))
        if (kind := torch.device(device).type) not in self._spec.devices:
            raise RuntimeError(f"No backend type associated with device type {kind}")  # as PyTorch
        return GlooBackend.of(self) if self._spec.backend == "gloo" else self

    _get_backend = get_backend

    def _backend_id(self, backend_type: Any) -> int:
        return int(self._id())

    def boxed(self) -> Any:
        """Returns the group as an argument for the ``c10d`` operators."""
        install_operator_kernels()
        return _Base.boxed(self)

    def _adopt(self, device_group: Any) -> None:
        """Sets the device group, and shows its backends to the C++ code that looks them up."""
        super()._adopt(device_group)
        for device in device_group._device_types:
            backend = device_group._get_backend(device)
            self._register_backend(device, backend_type_of(backend.name()), backend)

    # --- What PyTorch's own group does before it calls a backend ----------------------------------

    def _is_traced(self) -> bool:
        return bool(is_traced())

    def _is_observed(self) -> Any:
        return is_traced() or profiling()

    def _start_in_python(self, method: str, arguments: tuple[Any, ...]) -> Work:
        """Starts a call in the long form, through its operator if that is needed."""
        if (is_traced() or needs_dispatcher(arguments)) and can_call_operator(self):
            traced: Work = call_operator(self, method, arguments)  # or a tracer's stand-in
            return traced
        return super()._start_in_python(method, arguments)

    def _run_monitored_barrier(self, timeout: timedelta, wait_all_ranks: bool) -> None:
        if (is_traced() or needs_dispatcher(())) and can_call_operator(self):
            call_operator(self, "monitored_barrier", (timeout, wait_all_ranks))
        else:
            super()._run_monitored_barrier(timeout, wait_all_ranks)

    def _track(self, work: Work) -> Work:
        if c10d._allow_inflight_collective_as_graph_input():
            register_work(work, work._outputs)
        return super()._track(work)

    # --- Unsupported features --------------------------------------------------------------------

    supports_reconfigure = supports_window = use_pg_for_symm_mem_rendezvous = False
    supports_abort_hooks = supports_completion_hooks = False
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
        spec = self._spec_of_split(ranks, name, timeout or (opts or self.options)._timeout)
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

    def _create_subgroup(self, spec: GroupSpec) -> HoraProcessGroup:
        return HoraProcessGroup(spec)


def backend_type_of(name: str) -> Any:
    """Returns PyTorch's ``BackendType`` for the name of a backend."""
    name = "nccl" if name == "nccl2" else name  # PyTorch 2.15 creates nccl2 for "nccl"
    return Backend.backend_type_map.get(name, ProcessGroup.BackendType.CUSTOM)


def in_split_order(ranks: Sequence[int]) -> list[int]:
    """Returns the members of a split in the order of their new ranks. PyTorch 2.13 sorts them."""
    return list(ranks) if torch.__version__ >= "2.14" else sorted(ranks)
