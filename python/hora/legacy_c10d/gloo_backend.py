"""The stand-in for a ``ProcessGroupGloo``, used alone or in a plain ``ProcessGroup``."""

from __future__ import annotations

import contextlib
import functools
import weakref
from collections.abc import Callable, Iterable, Sequence
from typing import Any, ClassVar, NoReturn

import torch
import torch.distributed as dist
from torch._C import _distributed_c10d as c10d

from hora.errors import HoraError, UsageError
from hora.legacy_c10d.patches.group_methods import router_of, set_router
from hora.legacy_c10d.tracing import install_operator_kernels
from hora.torch.distributed.collectives import Collectives
from hora.torch.distributed.methods import METHODS, TENSOR_METHODS, first_tensor

_ProcessGroup: Any = c10d.ProcessGroup
# The methods that a plain group calls on all its backends, and on its default backend only.
_ALL_BACKENDS = (
    "abort",
    "shutdown",
    "set_timeout",
    "_set_group_name",
    "_enable_collectives_timing",
)
_DEFAULT_BACKEND = (
    "name", "_get_backend_name", "_get_sequence_number_for_group", "_set_sequence_number_for_group",
    "_has_hooks", "_wait_for_pending_works", "_register_on_completion_hook", "supports_window",
    "supports_reconfigure",
)  # fmt: skip
# The members for which a plain group without a C++ backend finds no backend.
_ONLY_BACKEND = ("split_group", "merge_remote_group", "_backend_id", "group_name")
_BY_DEVICE = ("_get_backend", "get_backend", "_start_coalescing", "_end_coalescing")
_OPERATIONS = frozenset((*METHODS, *TENSOR_METHODS))
_ROUTED = (
    *_OPERATIONS,
    *_ALL_BACKENDS,
    *_DEFAULT_BACKEND,
    *_ONLY_BACKEND,
    *_BY_DEVICE,
    "_device_types",
    "_set_default_backend",
)


def _unsupported(*_: Any, **__: Any) -> NoReturn:
    raise UsageError("Backend gloo does not support this call, on hora or in PyTorch")


class GlooBackend:
    """The backend of a group that hora serves in place of Gloo. Keeps that group alive.

    ``isinstance`` takes it for a ``ProcessGroupGloo``. It has no C++ half, so a C++ function that
    needs one raises ``TypeError``.
    """

    _by_group: ClassVar[weakref.WeakValueDictionary[int, GlooBackend]] = (
        weakref.WeakValueDictionary()
    )

    def __init__(self, group: Any) -> None:
        self._group = group
        self._by_group[id(group)] = self

    @classmethod
    def of(cls, group: Any) -> GlooBackend:
        """Returns the backend of hora's ``group``, which is one object while it is referenced."""
        return cls._by_group.get(id(group)) or cls(group)

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        """The class that ``isinstance`` tests in addition to the real one."""
        return getattr(dist, "ProcessGroupGloo", GlooBackend)

    def __getattr__(self, name: str) -> Any:
        """Returns the group's attribute, or a nested class or static method of Gloo's class."""
        if name in ("Device", "Options", "_Options", "create_device", "create_default_device"):
            return getattr(self.__class__, name)
        return getattr(object.__getattribute__(self, "_group"), name)

    allocate_tensor = memory_stats = merge = shrink = suspend = resume = _unsupported
    _start_time_estimate = _end_time_estimate = _unsupported
    _supports_time_estimate = False
    mem_allocator = property(_unsupported)

    def name(self) -> str:
        """Returns "gloo", also if the group is named after another of its backends."""
        return "gloo"

    _get_backend_name = name

    def barrier(self, *args: Any, **named: Any) -> Any:
        """Runs hora's barrier, also if the group's own would run on another backend."""
        return Collectives.barrier(self._group, *args, **named)

    def setUsePgForSymmMemRendezvous(self, value: bool) -> None:
        """Does nothing: Gloo has no symmetric memory."""

    def split(self, store: Any, ranks: Sequence[int], opts: Any) -> GlooBackend | None:
        """Returns the backend of the subgroup ``ranks``, or None on a non-member."""
        spec = self._group._spec.subgroup(ranks, store, opts._timeout, opts.group_name)
        return None if spec is None else GlooBackend(self._group._create_subgroup(spec))

    def _set_group_uid(self, name: str) -> None:
        self._group.setGroupName(name)

    def abort(self) -> None:
        """Leaves the group. As on Gloo, the other ranks can finish what this rank has finished."""
        with contextlib.suppress(HoraError):  # the engine has logged it
            self._group._leave()

    def register_on(self, plain_group: Any, device: torch.device) -> None:
        """Implements ``plain_group._register_backend`` for this backend."""
        router = router_of(plain_group)
        if not isinstance(router, _Router):
            router = _Router(plain_group)
            set_router(plain_group, router, _ROUTED)
            install_operator_kernels()  # for C++ callers, such as DDP
        router.backends[device.type] = self


class _Router:
    """Routes the calls of a plain ``ProcessGroup`` to hora's backends and to its C++ backends."""

    def __init__(self, plain_group: Any) -> None:
        self.backends: dict[str, GlooBackend] = {}  # by device type
        self._plain_group = weakref.ref(plain_group)
        self._is_default = False
        if plain_group.name() == "gloo":
            self._set_default_backend(_ProcessGroup.BackendType.GLOO)

    def group_for(self, arguments: Iterable[Any]) -> Any:
        """Returns hora's group if it serves the tensors in ``arguments``, else None."""
        tensor = first_tensor(arguments)
        backend = self.backends.get("cpu" if tensor is None else tensor.device.type)
        return backend and backend._group

    def attribute(self, name: str, original: Callable[[], Any]) -> Any:
        """Returns the group's attribute ``name``. ``original`` returns PyTorch's value."""
        if name in _OPERATIONS:
            return functools.partial(self._start, name, original)
        if name in _BY_DEVICE:
            return functools.partial(self._call_for_device, name, original)
        if name in _ALL_BACKENDS:
            return functools.partial(self._call_all, name, original)
        if name == "_device_types":
            return [*map(torch.device, self.backends), *original()]
        if name == "_set_default_backend":
            return self._set_default_backend
        is_served = self._is_default if name in _DEFAULT_BACKEND else not self._has_others()
        return getattr(next(iter(self.backends.values())), name) if is_served else original()

    def _has_others(self) -> bool:
        return bool(_ProcessGroup._device_types.fget(self._plain_group()))

    def _set_default_backend(self, backend_type: Any) -> None:
        """Hides the type GLOO from C++, where DDP would look for a ``ProcessGroupGloo``."""
        types = _ProcessGroup.BackendType
        self._is_default = backend_type == types.GLOO
        shown = types.UNDEFINED if self._is_default else backend_type
        _ProcessGroup._set_default_backend(self._plain_group(), shown)

    def _start(self, name: str, original: Callable[[], Any], /, *args: Any, **named: Any) -> Any:
        arguments = (*args, *named.values()) if named else args
        if name == "barrier" and self._has_others() and not self._is_own_barrier(arguments):
            return original()(*args, **named)
        group = self.group_for(arguments)
        return (original() if group is None else getattr(group, name))(*args, **named)

    def _is_own_barrier(self, arguments: tuple[Any, ...]) -> bool:
        device = getattr(arguments[0], "device", None) if arguments else None
        return self._is_default if device is None else device.type in self.backends

    def _call_for_device(self, name: str, original: Callable[[], Any], device: Any) -> Any:
        backend = self.backends.get(torch.device(device).type)
        if backend is None:
            return original()(device)
        return backend if name.endswith("get_backend") else getattr(backend, name)(device)

    def _call_all(
        self, name: str, original: Callable[[], Any], /, *args: Any, **named: Any
    ) -> None:
        try:
            if self._has_others():
                original()(*args, **named)
        finally:
            for backend in dict.fromkeys(self.backends.values()):
                getattr(backend, name)(*args, **named)
