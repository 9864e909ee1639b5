"""``dist.split_group`` for hora's process groups.

PyTorch's function requires a GPU. It also derives the name of the new group, and so the keys of
its rendezvous, from the number of groups that the calling rank belongs to, which differs between
ranks after an uneven split.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d

from hora.errors import UsageError
from hora.legacy_c10d.process_group import HoraProcessGroup, in_split_order

_c10d: Any = distributed_c10d


def split_group(  # noqa: PLR0917 - PyTorch's signature
    parent_pg: Any = None,
    split_ranks: Sequence[Sequence[int]] | None = None,
    timeout: timedelta | None = None,
    pg_options: Any = None,
    group_desc: str | None = None,
    backend: str | None = None,
) -> Any:
    """Returns this rank's subgroup, or ``NotImplemented`` if the parent is not hora's."""
    parent: Any = dist.group.WORLD if parent_pg is None else parent_pg
    if not split_ranks or not isinstance(parent, HoraProcessGroup):
        return NotImplemented
    _check_splits(split_ranks, parent.size())
    own = next((each for each in split_ranks if parent.rank() in each), split_ranks[0])
    ranks = in_split_order(own)
    backend_name = _c10d._world.pg_map[parent][0]
    devices = None
    if backend is not None and parent.device_group is not None:
        backend_name = dist.Backend(backend)
        devices = [*map(torch.device, _c10d.BackendConfig(backend_name).get_device_backend_map())]
    # The parent counts the splits. Disjoint subgroups get different names.
    name = f"{parent.group_name}:split:{parent._splits + 1}:{ranks[0]}"
    timeout = timeout or _c10d._get_default_timeout(backend_name)
    group = parent.split_group(ranks, timeout, pg_options, name, group_desc, devices)
    if group is None:
        return dist.GroupMember.NON_GROUP_MEMBER if torch.__version__ >= "2.14" else None
    group.bound_device_id = parent.bound_device_id
    parent_ranks = dist.get_process_group_ranks(parent)
    _register(group, backend_name, [parent_ranks[rank] for rank in ranks])
    return group


def _check_splits(split_ranks: Sequence[Sequence[int]], size: int) -> None:
    listed = [rank for ranks in split_ranks for rank in ranks]
    if not all(split_ranks) or len(set(listed) & set(range(size))) != len(listed):
        raise UsageError(
            f"split_group: invalid split_ranks {[list(ranks) for ranks in split_ranks]}. Pass "
            f"non-empty lists of ranks from 0 to {size - 1}, with no rank twice"
        )


def _register(group: Any, backend_name: str, global_ranks: Sequence[int]) -> None:
    """Adds ``group`` to PyTorch's tables. Before 2.13, PyTorch has no function for this."""
    world = _c10d._world
    tag = f"ptd:{group.group_name}"  # codespell:ignore
    world.pg_map[group] = (backend_name, group.get_group_store())
    world.pg_names[group] = group.group_name
    world.pg_backend_config[group] = str(_c10d.BackendConfig(backend_name))
    world.pg_group_ranks[group] = {rank: index for index, rank in enumerate(global_ranks)}
    world.pg_to_tag[group] = tag
    for each in ("", tag):
        world.tags_to_pg.setdefault(each, []).append(group)
    _c10d._register_process_group(group.group_name, group)
