"""Creates the hora process group or backend that ``torch.distributed`` asks for."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import replace
from typing import Any

import torch
import torch.distributed as dist

from hora.membership.detect import session
from hora.membership.store import resolve
from hora.torch.distributed.collectives import backend_of
from hora.torch.distributed.communicator import (
    GroupSpec,
    Job,
    Lineage,
    rendezvous_in_place_of_gloo,
)
from hora.torch.distributed.design import design
from hora.torch_patches.gloo_constructor import Construction

# Creates the groups of an elastic job, or returns None for a group that cannot be recovered.
group_override: Callable[[GroupSpec], design.Group | None] | None = None


def join(options: Any, more: Any = None) -> Any:
    """Creates a group's backend. Blocks until all ranks have joined, unless it has a parent job.

    Args:
        options: PyTorch's ``_DistributedBackendOptions``.
        more: The user's ``pg_options``.

    Raises:
        HoraError: The rendezvous failed. The message names any missing ranks.
    """
    return design.for_torch(_create_group(_group_spec(options), options, more), options)


def join_in_place_of_gloo(
    options: Any,
    devices: tuple[str, ...] = GroupSpec.devices,
    create_mixed: Callable[[GroupSpec], design.Group] | None = None,
) -> Any:
    """Like ``join``, but raises ``Declined`` on all members if hora cannot serve one of them.

    Args:
        options: PyTorch's ``_DistributedBackendOptions``.
        devices: The device types that Gloo would have served.
        create_mixed: Creates hora's part of a group that has other backends too.
    """
    spec = replace(_group_spec(options), backend="gloo", devices=devices, defaults=_gloo_defaults())
    may_form_later = group_override is not None or getattr(options, "enable_reconfigure", False)
    with nullcontext() if may_form_later else rendezvous_in_place_of_gloo(spec):
        group = create_mixed(spec) if create_mixed else _create_group(spec, options, None)
    return design.for_torch(group, options)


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
    with rendezvous_in_place_of_gloo(spec):
        return design.construct(spec, construction.options)


def _group_spec(options: Any) -> GroupSpec:
    return GroupSpec(
        rank=options.group_rank,
        ranks=tuple(options.global_ranks_in_group) or tuple(range(options.group_size)),
        store=options.store,
        timeout_s=options.timeout.total_seconds(),
        key=_job_key(options),
        key_label=f"process group {options.group_id}",
        lineage=Lineage(options.group_id, _parent_job(options)),
    )


def _create_group(spec: GroupSpec, options: Any, more: Any) -> design.Group:
    elastic_group = None if group_override is None else group_override(replace(spec, lineage=None))
    if elastic_group is not None:
        return elastic_group
    if any(getattr(source, "enable_reconfigure", False) for source in (options, more)):
        from hora.torch.distributed.reconfigurable_group import ReconfigurableProcessGroup

        return ReconfigurableProcessGroup(replace(spec, lineage=None))
    if not _may_use_nccl(spec):
        return design.Group(spec)
    from hora.torch.distributed.routing_group import RoutingProcessGroup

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
    world = backend_of(dist.group.WORLD)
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


def _job_key(options: Any) -> memoryview | None:
    """Returns the job key, or None unless one horarun started all ranks."""
    launcher_info = session.horarun_assignment()
    is_subgroup = options.global_ranks_in_group and dist.is_initialized()
    size = dist.get_world_size() if is_subgroup else options.group_size
    if launcher_info is None or launcher_info.size != size:  # the world may include other processes
        return None
    return launcher_info.key
