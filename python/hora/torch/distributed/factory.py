"""Creates the hora process group or backend that ``torch.distributed`` asks for."""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import DebugLevel, get_debug_level

from hora.membership.detect import session
from hora.membership.store import resolve
from hora.torch.distributed.backend import backend_class
from hora.torch.distributed.c10d_functions import patch_torch_distributed
from hora.torch.distributed.collectives import Collectives
from hora.torch.distributed.communicator import (
    GroupSpec,
    Job,
    Lineage,
    rendezvous_in_place_of_gloo,
)
from hora.torch.distributed.gloo_backend import GlooBackend
from hora.torch.distributed.mixed_group import MixedProcessGroup
from hora.torch.distributed.process_group import HoraProcessGroup
from hora.torch.distributed.reconfigurable_group import ReconfigurableProcessGroup
from hora.torch.distributed.routing_group import RoutingProcessGroup
from hora.torch_patches.gloo_constructor import Construction

# Creates the groups of an elastic job, or returns None for a group that cannot be recovered.
group_override: Callable[[GroupSpec], HoraProcessGroup | None] | None = None


@dataclass(frozen=True)
class GlooReplacement:
    """The ``pg_options`` of a group that hora serves in place of Gloo.

    Attributes:
        devices: The device types that Gloo would have served.
        other_devices: The ``ProcessGroup`` that PyTorch has built for the other devices, or None.
    """

    devices: tuple[str, ...]
    other_devices: Any = None


def join(options: Any, more: Any = None) -> Collectives:
    """Creates a process group. Blocks until all ranks have joined, unless it has a parent job.

    Args:
        options: PyTorch's ``_DistributedBackendOptions``.
        more: The user's ``pg_options``, or a ``GlooReplacement``.

    Raises:
        HoraError: The rendezvous failed. The message names any missing ranks.
    """
    return _create_group(_group_spec(options, more), options, more)


def join_in_place_of_gloo(
    options: Any, devices: tuple[str, ...], create_other_devices: Callable[[], Any]
) -> Collectives:
    """Like ``join``, but raises ``Declined`` on all members if hora cannot serve one of them.

    ``create_other_devices`` returns ``GlooReplacement.other_devices``. It is called only if hora
    serves the group.
    """
    spec = _group_spec(options, GlooReplacement(devices))
    with rendezvous_in_place_of_gloo(spec):
        return _create_group(spec, options, GlooReplacement(devices, create_other_devices()))


def construct_in_place_of_gloo(construction: Construction) -> Any:
    """Returns the backend for a program's own call of ``ProcessGroupGloo``.

    Blocks until all ranks have joined. Raises ``Declined`` like ``join_in_place_of_gloo``.
    """
    interfaces = (each.interface or resolve(each.hostname) for each in construction.devices)
    spec = GroupSpec(  # has no key, because the members may belong to several horarun jobs
        rank=construction.rank,
        ranks=tuple(range(construction.size)),
        store=construction.store,
        timeout_s=construction.options._timeout.total_seconds(),
        backend="gloo",
        defaults=_gloo_defaults(),
        lineage=Lineage("ProcessGroupGloo", None),
        interfaces=tuple(dict.fromkeys(interfaces)),
    )
    patch_torch_distributed()
    with rendezvous_in_place_of_gloo(spec):
        group = HoraProcessGroup(spec)
    group._options = construction.options
    return GlooBackend(group)


def _group_spec(options: Any, more: Any) -> GroupSpec:
    spec = GroupSpec(
        rank=options.group_rank,
        ranks=tuple(options.global_ranks_in_group) or tuple(range(options.group_size)),
        store=options.store,
        timeout_s=options.timeout.total_seconds(),
        key=_job_key(options),
        key_label=f"process group {options.group_id}",
        lineage=Lineage(options.group_id, _parent_job(options)),
    )
    if isinstance(more, GlooReplacement):
        spec.backend, spec.devices, spec.defaults = "gloo", more.devices, _gloo_defaults()
    return spec


def _create_group(spec: GroupSpec, options: Any, more: Any) -> Collectives:
    patch_torch_distributed()
    if isinstance(more, GlooReplacement) and more.other_devices is not None:
        return MixedProcessGroup(spec, more.other_devices)
    elastic_group = None if group_override is None else group_override(replace(spec, lineage=None))
    if elastic_group is not None:
        return elastic_group
    if any(getattr(source, "enable_reconfigure", False) for source in (options, more)):
        return ReconfigurableProcessGroup(replace(spec, lineage=None))
    base = getattr(dist, "BackendBase", None)
    if base is not None and spec.backend == "hora" and _needs_torch_group(options.process_group):
        return backend_class(base)(spec)
    if not _may_use_nccl(spec):
        return HoraProcessGroup(spec)
    group = RoutingProcessGroup(spec)
    group.nccl_options = more
    return group


def _parent_job(options: Any) -> Job | None:
    """Returns the job of the default group if it includes the members of this new subgroup.

    No other group is considered, because ranks may destroy other groups at different times.
    """
    ranks = options.global_ranks_in_group
    if not ranks or not dist.is_initialized() or ranks[options.group_rank] != dist.get_rank():
        return None
    world: Any = dist.group.WORLD
    if not isinstance(world, Collectives):  # PyTorch's group may wrap hora's backend
        backends = (world._get_backend(device) for device in world._device_types)
        world = next((each for each in backends if isinstance(each, Collectives)), None)
    lineage = None if world is None else world._spec.lineage
    job = None if lineage is None else lineage.job
    return job if job is not None and job.includes(ranks) else None


def _may_use_nccl(spec: GroupSpec) -> bool:
    """Returns whether the group needs routing by device, which adds overhead to each call."""
    if spec.backend == "gloo" and spec.setting("HORA_GPU_BACKEND") == "staged":
        return False
    return dist.is_nccl_available() and torch.cuda.device_count() > 0  # does not initialize CUDA


def _gloo_defaults() -> dict[str, str]:
    """Returns the settings that match Gloo, which encrypts nothing and stages CUDA tensors."""
    defaults = {"HORA_GPU_BACKEND": "staged"}
    if not os.environ.get("HORA_BACKEND", "").endswith("mpi"):  # MPI has no security mode
        defaults["HORA_DATA_PLANE"] = "auth"
    return defaults


def _needs_torch_group(group: Any) -> bool:
    """Returns whether other backends or debug checks need PyTorch's slower wrapper group."""
    has_others = group._get_backend_name() != "custom" or group._device_types
    has_hooks = os.environ.get("TORCH_DIST_NAN_CHECK") == "1"
    return bool(has_others or has_hooks or get_debug_level() == DebugLevel.DETAIL)


def _job_key(options: Any) -> memoryview | None:
    """Returns the job key, or None unless one horarun started all ranks."""
    launcher_info = session.horarun_assignment()
    is_subgroup = options.global_ranks_in_group and dist.is_initialized()
    size = dist.get_world_size() if is_subgroup else options.group_size
    if launcher_info is None or launcher_info.size != size:  # the world may include other processes
        return None
    return launcher_info.key
