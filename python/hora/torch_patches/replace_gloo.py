"""``HORA_REPLACE_GLOO=1``: hora serves the process groups that PyTorch would create with Gloo.

PyTorch creates every group in ``_new_process_group_helper``. A wrapper passes that function a
plugin in place of "gloo", and afterwards restores the backend names that the program asked for.

Reason: libraries hard-code "gloo", and a plugin of that name cannot replace half of a mixed group.
PyTorch versions: all.
"""

from __future__ import annotations

import contextlib
import contextvars
import functools
import importlib
import inspect
import os
import sys
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from hora.config.env_vars import REPLACE_GLOO, first_invalid_variable, get_value
from hora.errors import UsageError
from hora.torch_patches.gloo_constructor import Construction, patch_gloo_constructor
from hora.torch_patches.group_methods import patch_register_backend

# This module is imported while ``import torch`` is still running.
_c10d: Any = importlib.import_module("torch.distributed.distributed_c10d")

_PLUGIN = "hora_for_gloo"
_IN_USE = f"torch.distributed uses hora in place of Gloo ({REPLACE_GLOO}=1)"
_is_in_torch = contextvars.ContextVar("is_in_torch", default=False)  # PyTorch is creating a group


class _StayOnGloo(Exception):
    """hora cannot serve the group. The message gives the reason."""

    def __init__(self, reason: str, is_logged_here: bool) -> None:
        super().__init__(reason)
        self._is_logged_here = is_logged_here

    def log(self) -> None:
        """Logs the reason, unless another rank does."""
        if self._is_logged_here:
            _log_once(f"a process group stays on Gloo because {self}")


@functools.cache
def install() -> None:
    """Patches PyTorch, once. Each new group reads ``HORA_REPLACE_GLOO`` again."""
    create_in_torch = _c10d._new_process_group_helper
    names = list(inspect.signature(create_in_torch).parameters)

    @functools.wraps(create_in_torch)
    def create(*args: Any, **kwargs: Any) -> Any:
        token = _is_in_torch.set(True)
        try:
            arguments = dict(zip(names, args, strict=False), **kwargs)
            return _GroupRequest(create_in_torch, arguments).serve()
        finally:
            _is_in_torch.reset(token)

    _c10d.Backend._plugins[_PLUGIN.upper()] = _c10d.Backend._BackendPlugin(
        lambda options, request: request.join(options), True
    )
    _c10d._new_process_group_helper = create
    if _c10d.is_gloo_available():
        patch_gloo_constructor(_c10d, _serve_construction)
        patch_register_backend()


def replaces_all_of(backend: str | None) -> bool:
    """Returns whether ``HORA_REPLACE_GLOO`` is on and ``backend`` would use only Gloo."""
    config = _c10d.BackendConfig(_c10d.Backend(backend or "undefined"))
    backends = config.get_device_backend_map()
    return _is_enabled() and "cpu" in backends and set(backends.values()) == {"gloo"}


class _GroupRequest:
    """One call of ``_new_process_group_helper``."""

    def __init__(self, create_in_torch: Callable[..., Any], arguments: Mapping[str, Any]) -> None:
        self._create_in_torch = functools.partial(create_in_torch, **arguments)
        self._arguments = arguments
        self._config = _c10d.BackendConfig(arguments["backend"])
        backends = self._config.get_device_backend_map().items()
        self._gloo_devices = tuple(device for device, name in backends if name == "gloo")
        self._others = ",".join(f"{device}:{name}" for device, name in backends if name != "gloo")
        self._group: Any = None

    def serve(self) -> Any:
        """Returns (group, store), as PyTorch's helper does. The group is hora's if possible."""
        if not _is_enabled() or not self._gloo_devices:
            return self._create_in_torch()
        changes = {"backend": f"cpu:{_PLUGIN}", "backend_options": self}
        if self._others:
            changes["device_id"] = None  # otherwise PyTorch would connect the other backend twice
        try:
            group, store = self._create_in_torch(**changes)
        except _StayOnGloo as error:
            error.log()
        else:
            if group is self._group:  # false on non-members, and if PyTorch reuses a group
                _c10d._world.pg_map[group] = (self._arguments["backend"], store)
                _c10d._world.pg_backend_config[group] = str(self._config)
            is_world = not _c10d.is_initialized()
            if (self._arguments["group_rank"] if is_world else _c10d.get_rank()) == 0:
                _log_once(_IN_USE)
            return group, store
        return self._create_in_torch()

    def join(self, options: Any) -> Any:
        """Creates hora's group. PyTorch calls this on the members, after validating the arguments.

        A rank that raises ``_StayOnGloo`` starts Gloo's rendezvous, which the other ranks detect.
        """
        if reason := self._unsupported_feature():
            raise _StayOnGloo(reason, is_logged_here=options.group_rank == 0)
        with _joining(options.group_rank) as factory:
            is_elastic = factory.group_override is not None
            if is_elastic or self._arguments.get("enable_reconfigure", False):  # formed later
                others = self._create_other_backends()
                replacement = factory.GlooReplacement(self._gloo_devices, others)
                self._group = factory.join(options, replacement)
            else:
                self._group = factory.join_in_place_of_gloo(
                    options, self._gloo_devices, self._create_other_backends
                )
        self._group.bound_device_id = self._arguments.get("device_id")
        return self._group

    def _create_other_backends(self) -> Any:
        """Returns PyTorch's own group for the devices that do not use Gloo, unregistered."""
        if not self._others:
            return None
        group, _ = self._create_in_torch(backend=self._others)
        world = _c10d._world
        _c10d._unregister_process_group(world.pg_names.pop(group))
        for table in (world.pg_map, world.pg_backend_config, world.pg_to_tag):
            del table[group]
        for groups in world.tags_to_pg.values():
            if group in groups:
                groups.remove(group)
        return group

    def _unsupported_feature(self) -> str:
        """Returns why this process needs Gloo for the group, or ""."""
        if "cpu" not in self._gloo_devices:
            return f'its backend "{self._config}" does not use Gloo for CPU tensors'
        if unknown := sorted(set(self._gloo_devices) - {"cpu", "cuda"}):
            return f"hora does not support tensors on {', '.join(unknown)}"
        if self._others and self._arguments.get("enable_reconfigure"):
            return f'hora cannot reconfigure a group together with "{self._others}"'
        if getattr(_c10d, "_use_torchcomms_enabled", bool)():
            return "the program has enabled torchcomms"
        if os.environ.get("TORCH_DIST_NAN_CHECK") == "1" and hasattr(_c10d, "NanCheckHook"):
            return "hora does not call the hooks that TORCH_DIST_NAN_CHECK=1 needs"
        return ""


def _is_enabled() -> bool:
    """Returns the value of the variable. Raises ``UsageError`` if it is invalid."""
    value = os.environ.get(REPLACE_GLOO) or "0"
    if message := first_invalid_variable({REPLACE_GLOO: value}):
        raise UsageError(message)
    is_enabled = get_value(REPLACE_GLOO, os.environ) == "1"
    if not is_enabled and os.environ.get("HORA_BACKEND") == "hora":
        _log_once(first_invalid_variable({"HORA_BACKEND": "hora"}))
    return is_enabled


def _serve_construction(construction: Construction) -> Any:
    """Returns hora's backend for a program's call of ``ProcessGroupGloo``, or None for Gloo."""
    if _is_in_torch.get() or not _is_enabled():
        return None
    try:
        if getattr(construction.options, "enable_reconfigure", False):
            reason = "hora cannot reconfigure a group that was created as ProcessGroupGloo(…)"
            raise _StayOnGloo(reason, is_logged_here=construction.rank == 0)
        with _joining(construction.rank) as factory:
            backend = factory.construct_in_place_of_gloo(construction)
    except _StayOnGloo as error:
        error.log()
        return None
    if construction.rank == 0:
        _log_once(_IN_USE)
    return backend


@contextlib.contextmanager
def _joining(rank: int) -> Iterator[Any]:
    """Yields hora's factory of groups. Raises ``_StayOnGloo`` if it cannot serve the group."""
    try:
        factory = importlib.import_module("hora.torch.distributed.factory")
        peers = importlib.import_module("hora.torch.distributed.gloo_peers")
    except (ImportError, UsageError) as error:
        raise _StayOnGloo(f"hora cannot be loaded: {error}", is_logged_here=True) from error
    try:
        yield factory
    except peers.Declined as error:
        is_logged_here = rank == 0 or isinstance(error, peers.MemberUsesGloo)
        raise _StayOnGloo(str(error), is_logged_here) from None


@functools.cache
def _log_once(message: str) -> None:
    if get_value("HORA_LOG_LEVEL", os.environ) not in ("error", "off"):
        sys.stderr.write(f"hora: {message}\n")  # one write, so that ranks do not interleave
        sys.stderr.flush()
