"""Functions of ``torch.distributed`` that ask for back ends by their names: groups of hora, too."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any

import torch.distributed as dist
from torch.distributed import distributed_c10d

from hora.torch.distributed.process_group import HoraProcessGroup

__all__ = ["offer_to_torch"]


def _ours(group: Any) -> HoraProcessGroup | None:
    """The group, if it is one of hora's; None: that of all ranks."""
    chosen: Any = dist.group.WORLD if group is None else group
    return chosen if isinstance(chosen, HoraProcessGroup) else None


@functools.cache
def offer_to_torch() -> None:
    """Replaces them by functions that pass on what is not of hora."""
    for mine in (monitored_barrier, _set_pg_timeout, split_group):
        of_torch = getattr(distributed_c10d, mine.__name__, None)
        if of_torch is not None:
            offered = _offered(mine, of_torch)
            setattr(distributed_c10d, mine.__name__, offered)
            if hasattr(dist, mine.__name__):
                setattr(dist, mine.__name__, offered)


def _offered(mine: Callable[..., Any], of_torch: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(of_torch)
    def offered(*args: Any, **kwargs: Any) -> Any:
        found = mine(*args, **kwargs)
        return of_torch(*args, **kwargs) if found is NotImplemented else found

    return offered


def monitored_barrier(
    group: Any = None, timeout: timedelta | float | None = None, wait_all_ranks: bool = False
) -> Any:
    """PyTorch wants Gloo."""
    if (chosen := _ours(group)) is None:
        return NotImplemented
    if isinstance(timeout, (int, float)):
        timeout = timedelta(seconds=timeout)
    return chosen.monitored_barrier(timeout, wait_all_ranks)


def _set_pg_timeout(timeout: timedelta, group: Any = None) -> Any:
    """PyTorch knows Gloo and NCCL."""
    if (chosen := _ours(group)) is None:
        return NotImplemented
    return chosen.set_timeout(timeout)


def split_group(  # noqa: PLR0917 - PyTorch's
    parent_pg: Any = None,
    split_ranks: Sequence[Sequence[int]] | None = None,
    timeout: timedelta | None = None,
    pg_options: Any = None,
    group_desc: str | None = None,
    backend: str | None = None,
) -> Any:
    """PyTorch wants a GPU for it."""
    if not split_ranks or _ours(parent_pg) is None:
        return NotImplemented
    parent = dist.get_process_group_ranks(parent_pg)
    rank = parent.index(dist.get_rank())
    mine = next((ranks for ranks in split_ranks if rank in ranks), split_ranks[0])
    members = [parent[each] for each in mine]  # of whom this rank may not be one
    return dist.new_group(members, timeout, use_local_synchronization=True, group_desc=group_desc)
