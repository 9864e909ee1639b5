"""hora as a backend inside PyTorch's own ``ProcessGroup``, from PyTorch 2.16 on."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from typing import Any

import torch

from hora.errors import HoraError, UsageError
from hora.membership.rendezvous.rendezvous import Declined
from hora.torch.distributed.collectives import backend_of
from hora.torch.distributed.communicator import GroupSpec, rendezvous_in_place_of_gloo
from hora.torch.distributed.device_group import DeviceForwarding
from hora.torch.distributed.work import Work
from hora.torch_patches import callers
from hora.torch_patches.ddp_logger import patch_ddp_logger
from hora.torch_patches.gloo_switch import StayOnGloo, keeping_gloo

dist: Any = torch.distributed  # typed as Any because older stubs lack BackendBase
_GLOO_CLASS_MEMBERS = ("Device", "_Options", "create_device", "create_default_device")


class HoraBackend(DeviceForwarding, dist.BackendBase):  # type: ignore[misc]
    """The backend to which a process group dispatches its operations.

    The process group provides the operators, hooks and flight recorder. ``isinstance`` takes a
    backend that replaces Gloo for a ``ProcessGroupGloo``.
    """

    group_name = group_desc = ""
    _replaces_gloo = False

    def __init__(self, spec: GroupSpec) -> None:
        """Blocks until all ranks have joined. Raises ``HoraError`` on failure."""
        super().__init__(spec.rank, spec.size)
        if spec.backend == "gloo":
            self._replaces_gloo = True
            patch_ddp_logger(backend_of)
        self._initialize(spec)

    @property  # type: ignore[misc]
    def __class__(self) -> Any:
        """The class that ``isinstance`` tests in addition to the real one."""
        is_gloo = self._replaces_gloo and dist.is_gloo_available()
        return dist.ProcessGroupGloo if is_gloo else type(self)

    def __getattr__(self, name: str) -> Any:
        """Returns a nested class or a static method of Gloo's class."""
        if self._replaces_gloo and name in _GLOO_CLASS_MEMBERS:
            return getattr(dist.ProcessGroupGloo, name)
        raise AttributeError(f"'{type(self).__name__}' object has no attribute '{name}'")

    def getBackendName(self) -> str:
        """Returns "hora", or "gloo" if the backend replaces Gloo."""
        return self._spec.backend

    def _set_group_uid(self, name: str) -> None:
        super()._set_group_uid(name)
        self.group_name = name
        self._publish_labels()

    def _describe(self, name: str, description: str, global_ranks: Sequence[int]) -> None:
        """Sets the labels that PyTorch reads from a new backend."""
        self.group_desc = description
        self._options.group_name = name
        self._options.global_ranks_in_group = list(global_ranks)

    def _enable_collectives_timing(self) -> None:
        """Does nothing, as on Gloo."""

    def start_coalescing(self) -> None:
        """Starts collecting the works that ``end_coalescing`` combines."""
        self._start_coalescing()

    def end_coalescing(self) -> Any:
        """Returns a work for all operations since ``start_coalescing``."""
        return self._end_coalescing()

    def allreduce(self, tensors: Any = None, opts: Any = None, *more: Any, **named: Any) -> Work:
        """Reduces ``tensors`` in place. Blocks if DDP's C++ code passes a float16 tensor.

        That caller may be the built-in FP16 hook, which accepts only a future of the C++ type
        ``TensorList``. Python can create such a future only in the completed state.
        """
        work = self._dispatch("allreduce", (tensors, opts, *more), named)
        if (
            work._outputs
            and work._outputs[0].dtype is torch.float16
            and callers.is_called_by_reducer()
        ):
            work.wait()
            state: Any = torch._C
            work._future = state.fork(lambda: work._outputs)
        return work

    def recv(self, *arguments: Any, **named: Any) -> Work:
        """Receives a tensor."""
        _reject_receive_in_graph()
        return super().recv(*arguments, **named)

    def recv_anysource(self, *arguments: Any, **named: Any) -> Work:
        """Receives a tensor from the first rank that sends one."""
        _reject_receive_in_graph()
        return super().recv_anysource(*arguments, **named)

    def _track(self, work: Work) -> Work:
        """Waits for a call of a traced graph, which lacks the program's ``wait()``."""
        if callers.is_called_by_graph(4):
            work.wait()
        return super()._track(work)

    def split(self, store: Any, ranks: Sequence[int], opts: Any) -> Any:
        """Returns the backend of the subgroup ``ranks``, in that order, or None on a non-member."""
        spec = self._spec_of_split(ranks, opts.group_name, opts._timeout)
        if spec is None:
            return None
        rendezvous = rendezvous_in_place_of_gloo if self._replaces_gloo else contextlib.nullcontext
        try:
            with rendezvous(spec):
                backend = self._create_subgroup(spec)
        except Declined as error:
            StayOnGloo(str(error), is_logged_here=spec.rank == 0).log()
            with keeping_gloo():
                gloo = dist.ProcessGroupGloo(spec.store, spec.rank, spec.size, opts._timeout)
            gloo.options.global_ranks_in_group = list(spec.ranks)
            return gloo
        backend._describe(opts.group_name, opts.group_desc, spec.ranks)
        return backend

    def _create_subgroup(self, spec: GroupSpec) -> HoraBackend:
        return HoraBackend(spec)


Group = HoraBackend


def _reject_receive_in_graph() -> None:
    """Raises ``UsageError`` in a graph. An immediate wait could deadlock an exchange."""
    if callers.is_called_by_graph(3):
        raise UsageError(
            "recv: a graph of make_fx or AOTAutograd would not wait for this message. Use "
            "torch.compile, or move the call out of the traced function"
        )


class _ResizableGroup(dist.ProcessGroup):  # type: ignore[misc]
    """The group of a backend whose ranks change. Python cannot change a backend's rank in C++."""

    def __init__(self, backend: HoraBackend, device: torch.device | None) -> None:
        # The group would keep the store of its first rendezvous open.
        super().__init__(dist.HashStore(), backend.rank(), backend.size())
        self._backend = backend
        self.bound_device_id = device
        backend_type = dist.Backend.backend_type_map[backend.name()]
        self._set_default_backend(backend_type)
        for each in backend._spec.devices:
            self._register_backend(torch.device(each), backend_type, backend)

    def getRank(self) -> int:
        return self._backend.rank()

    def getSize(self) -> int:
        return self._backend.size()

    def get_group_store(self) -> Any:
        return self._backend._spec.store

    def reconfigure(self, opts: Any) -> Any:
        """Also accepts the plain objects that programs pass before PyTorch 2.14."""
        return self._backend.reconfigure(opts)


def for_torch(backend: HoraBackend, options: Any) -> Any:
    """Returns the result of a backend plugin that PyTorch has called with ``options``."""
    description = getattr(options, "group_desc", "")
    backend._describe(options.group_id, description, options.global_ranks_in_group)
    if not backend.is_resizable:
        return backend
    return _ResizableGroup(backend, options.process_group.bound_device_id)


class _ConstructedBackend(HoraBackend):
    """The result of a program's own call of ``ProcessGroupGloo``."""

    def abort(self) -> None:
        """Leaves the group. As on Gloo, the other ranks can finish what this rank has finished."""
        with contextlib.suppress(HoraError):  # the engine has logged it
            self._leave()


def construct(spec: GroupSpec, options: Any) -> Any:
    """Returns the replacement for a ``ProcessGroupGloo`` with these ``options``."""
    backend = _ConstructedBackend(spec)
    backend._options = options
    # After a registration, any reference in C++ keeps the Python object alive. The wrapper of
    # TORCH_DISTRIBUTED_DEBUG=DETAIL holds only such a reference.
    group = dist.ProcessGroup(spec.rank, spec.size)
    group._register_backend(torch.device("cpu"), dist.ProcessGroup.BackendType.CUSTOM, backend)
    return backend
