"""hora's process group, as PyTorch and scripts see it."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import timedelta
from typing import Any, NoReturn

import torch
from torch._C._distributed_c10d import PrefixStore
from torch.distributed import ProcessGroup

from hora.errors import UsageError
from hora.torch.distributed.collectives import Collectives
from hora.torch.distributed.communicator import Membership

__all__ = ["HoraProcessGroup"]

# Its methods also take forms that only C++ and old scripts use.
_Base: Any = ProcessGroup


def _without(what: str) -> Any:
    """For methods of which PyTorch's own class would say that it has no back end."""

    def refuse(*_: Any, **__: Any) -> NoReturn:
        raise UsageError(f"hora's process groups {what}")

    return refuse


class HoraProcessGroup(Collectives, _Base):  # type: ignore[misc]
    """One process group; PyTorch makes it for ``init_process_group`` and ``new_group``."""

    _device_types = (torch.device("cpu"), torch.device("cuda"))

    def __init__(self, membership: Membership) -> None:
        """Blocks until all ranks are there. Raises HoraError."""
        super().__init__(membership.rank, membership.size)
        self._texts = {"name": "", "desc": ""}
        self._splits = 0
        self._begin(membership)

    def _begin(self, membership: Membership) -> None:
        self._form(membership)

    def setGroupName(self, name: str) -> None:
        """Called once, by PyTorch."""
        self._texts["name"] = name

    def getGroupName(self) -> str:
        """What PyTorch calls the group."""
        return self._texts["name"]

    def setGroupDesc(self, description: str) -> None:
        """Called once, by PyTorch."""
        self._texts["desc"] = description

    def getGroupDesc(self) -> str:
        """What the user says of the group."""
        return self._texts["desc"]

    group_name = property(getGroupName)
    group_desc = property(getGroupDesc)

    def get_group_store(self) -> Any:
        """Through which its ranks have met."""
        return self._membership.store

    def get_backend(self, device: torch.device | str) -> HoraProcessGroup:
        """Who does the work for tensors of this device: the group itself."""
        return self

    _get_backend = get_backend

    # --- what others have ------------------------------------------------------------------------

    supports_reconfigure = supports_window = use_pg_for_symm_mem_rendezvous = False
    get_reconfigure_handle = reconfigure = _without(
        "keep their ranks; for others: init_process_group(…, enable_reconfigure=True)"
    )
    merge_remote_group = _without("take in no other ranks: make a new group")
    new_window = _without("have no windows")
    _start_coalescing = _end_coalescing = _without(
        "coalesce operations of one kind only: leave out device="
    )
    register_abort_hook = _register_on_completion_hook = _without("call no hooks")

    def _has_hooks(self) -> bool:
        return False

    def _wait_for_pending_works(self) -> None:
        """For the hooks."""

    # --- parts of it -----------------------------------------------------------------------------

    def split_group(  # noqa: PLR0917 - PyTorch's
        self,
        ranks: Sequence[int],
        timeout: timedelta | None = None,
        opts: Any = None,
        group_name: str | None = None,
        group_desc: str | None = None,
        device_types: Sequence[torch.device] | None = None,
    ) -> HoraProcessGroup | None:
        """A group of some ranks of this one, in this order; None for those that are not in it.

        To be called on all ranks, each with the ranks of its own group.
        """
        self._splits += 1
        name = group_name or f"{self.getGroupName()}:split:{self._splits}"
        store = PrefixStore(f"{name}/", self._membership.store)
        part = self._membership.part(ranks, store, timeout or (opts or self.options)._timeout)
        if part is None:
            return None
        group = HoraProcessGroup(part)
        group.setGroupName(name)
        group.setGroupDesc(group_desc or f"{self.getGroupDesc()}:split:{self._splits}")
        return group
