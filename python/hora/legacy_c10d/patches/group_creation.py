"""Wraps ``_new_process_group_helper``, in which PyTorch creates every group, to replace Gloo.

The wrapper passes that function a plugin in place of "gloo", and afterwards restores the backend
names that the program asked for.

Reason: a plugin that returns a ``ProcessGroup`` cannot replace half of a mixed group.
PyTorch versions: up to 2.15.
"""

from __future__ import annotations

import functools
import importlib
import inspect
import os
from collections.abc import Callable, Mapping
from typing import Any

from hora.legacy_c10d.patches.group_methods import patch_register_backend
from hora.torch_patches.gloo_joining import joining
from hora.torch_patches.gloo_switch import StayOnGloo, is_enabled, keeping_gloo, log_use

# This module is imported while ``import torch`` is still running.
_c10d: Any = importlib.import_module("torch.distributed.distributed_c10d")
_PLUGIN = "hora_for_gloo"


def patch_group_creation() -> None:
    """Installs the wrapper and its plugin. Call this once."""
    create_in_torch = _c10d._new_process_group_helper
    names = list(inspect.signature(create_in_torch).parameters)

    @functools.wraps(create_in_torch)
    def create(*args: Any, **kwargs: Any) -> Any:
        if not is_enabled():
            return create_in_torch(*args, **kwargs)
        arguments = dict(zip(names, args, strict=False), **kwargs)
        with keeping_gloo():  # for PyTorch's own calls of ProcessGroupGloo
            return _GroupRequest(create_in_torch, arguments).serve()

    _c10d.Backend._plugins[_PLUGIN.upper()] = _c10d.Backend._BackendPlugin(
        lambda options, request: request.join(options), True
    )
    _c10d._new_process_group_helper = create
    patch_register_backend()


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
        if not self._gloo_devices:
            return self._create_in_torch()
        changes = {"backend": f"cpu:{_PLUGIN}", "backend_options": self}
        if self._others:
            changes["device_id"] = None  # otherwise PyTorch would connect the other backend twice
        try:
            group, store = self._create_in_torch(**changes)
        except StayOnGloo as error:
            error.log()
        else:
            if group is self._group:  # false on non-members, and if PyTorch reuses a group
                _c10d._world.pg_map[group] = (self._arguments["backend"], store)
                _c10d._world.pg_backend_config[group] = str(self._config)
            is_world = not _c10d.is_initialized()
            log_use(self._arguments["group_rank"] if is_world else _c10d.get_rank())
            return group, store
        return self._create_in_torch()

    def join(self, options: Any) -> Any:
        """Creates hora's group. PyTorch calls this on the members, after its own checks."""
        if reason := self._unsupported_feature():
            raise StayOnGloo(reason, is_logged_here=options.group_rank == 0)
        with joining(options.group_rank) as factory:
            create_mixed = self._create_mixed_group if self._others else None
            self._group = factory.join_in_place_of_gloo(options, self._gloo_devices, create_mixed)
        self._group.bound_device_id = self._arguments.get("device_id")
        return self._group

    def _create_mixed_group(self, spec: Any) -> Any:
        mixed_group = importlib.import_module("hora.legacy_c10d.mixed_group")
        return mixed_group.MixedProcessGroup(spec, self._create_other_backends())

    def _create_other_backends(self) -> Any:
        """Returns PyTorch's own group for the devices that do not use Gloo, unregistered."""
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
