"""From what ``torch.distributed`` says of a new group to the group."""

from __future__ import annotations

import os
from typing import Any

import torch.distributed as dist
from torch._C._distributed_c10d import DebugLevel, get_debug_level

from hora.membership.detect import place_under_horarun
from hora.torch.distributed.backend import backend_on
from hora.torch.distributed.collectives import Collectives
from hora.torch.distributed.communicator import Membership, derived
from hora.torch.distributed.process_group import HoraProcessGroup
from hora.torch.distributed.reconfigurable_group import ReconfigurableProcessGroup
from hora.torch.distributed.torch_patches import offer_to_torch

__all__ = ["join"]


def join(options: Any, more: Any = None) -> Collectives:
    """Blocks until all ranks of the group have come. Raises HoraError that says who has not.

    ``options`` are torch's ``_DistributedBackendOptions``; ``more`` is what the user has given as
    ``pg_options``.
    """
    membership = Membership(
        rank=options.group_rank,
        ranks=tuple(options.global_ranks_in_group) or tuple(range(options.group_size)),
        store=options.store,
        patience_s=options.timeout.total_seconds(),
        key=_key(options),
    )
    offer_to_torch()
    if any(getattr(one, "enable_reconfigure", False) for one in (options, more)):
        return ReconfigurableProcessGroup(membership)
    if hasattr(dist, "BackendBase") and _is_one_of_several(options.process_group):
        return backend_on(dist.BackendBase)(membership)
    return HoraProcessGroup(membership)


def _is_one_of_several(group: Any) -> bool:
    """Whether PyTorch's own group does more than call hora, which makes each call slower."""
    has_others = group._get_backend_name() != "custom" or group._device_types
    has_hooks = os.environ.get("TORCH_DIST_NAN_CHECK") == "1"
    return bool(has_others or has_hooks or get_debug_level() == DebugLevel.DETAIL)


def _key(options: Any) -> memoryview | None:
    """The group's own, made of that of the job, where all ranks have it: those of one horarun."""
    place = place_under_horarun()
    size = dist.get_world_size() if dist.is_initialized() else options.group_size
    if place is None or place.size != size:  # a script may bring other processes together
        return None
    return derived(place.key, f"process group {options.group_id}")
