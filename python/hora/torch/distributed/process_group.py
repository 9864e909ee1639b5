"""hora's subclass of ``torch.distributed.ProcessGroup``."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import timedelta
from typing import Any, NoReturn

import torch
from torch._C._distributed_c10d import PrefixStore
from torch.distributed import ProcessGroup

from hora.errors import UsageError
from hora.torch.distributed.collectives import Collectives
from hora.torch.distributed.communicator import GroupSpec

# Typed as Any because the base methods have overloads that only C++ and old scripts use.
_Base: Any = ProcessGroup


def _unsupported(limitation: str) -> Any:
    """Returns a method that raises ``UsageError``; the inherited one would report no backend."""

    def raise_unsupported(*_: Any, **__: Any) -> NoReturn:
        raise UsageError(f"hora's process groups {limitation}")

    return raise_unsupported


class HoraProcessGroup(Collectives, _Base):  # type: ignore[misc]
    """The process group that ``init_process_group("hora")`` and ``new_group`` create."""

    _device_types = (torch.device("cpu"), torch.device("cuda"))

    def __init__(self, membership: GroupSpec) -> None:
        """Blocks until all ranks have joined. Raises ``HoraError`` on failure."""
        super().__init__(membership.rank, membership.size)
        self._labels = {"name": "", "desc": ""}
        self._splits = 0
        self._initialize(membership)

    def _initialize(self, membership: GroupSpec) -> None:
        self._connect(membership)

    def setGroupName(self, name: str) -> None:
        """Sets the group's name. PyTorch calls this once."""
        self._labels["name"] = name

    def getGroupName(self) -> str:
        """Returns the name that PyTorch assigned to the group."""
        return self._labels["name"]

    def setGroupDesc(self, description: str) -> None:
        """Sets the group's description. PyTorch calls this once."""
        self._labels["desc"] = description

    def getGroupDesc(self) -> str:
        """Returns the description that the user gave the group."""
        return self._labels["desc"]

    group_name = property(getGroupName)
    group_desc = property(getGroupDesc)

    def get_group_store(self) -> Any:
        """Returns the store used for rendezvous."""
        return self._spec.store

    def get_backend(self, device: torch.device | str) -> HoraProcessGroup:
        """Returns the backend for ``device``, which is the group itself."""
        return self

    _get_backend = get_backend

    # --- Unsupported features --------------------------------------------------------------------

    supports_reconfigure = supports_window = use_pg_for_symm_mem_rendezvous = False
    get_reconfigure_handle = reconfigure = _unsupported(
        "have fixed ranks unless created with init_process_group(…, enable_reconfigure=True)"
    )
    merge_remote_group = _unsupported("cannot be merged; create a new group")
    new_window = _unsupported("do not support windows")
    _start_coalescing = _end_coalescing = _unsupported(
        "coalesce operations of one kind only; omit device="
    )
    register_abort_hook = _register_on_completion_hook = _unsupported("do not support hooks")

    def _has_hooks(self) -> bool:
        return False

    def _wait_for_pending_works(self) -> None:
        """Does nothing: only hooks need this."""

    # --- Subgroups -------------------------------------------------------------------------------

    def split_group(  # noqa: PLR0917 - PyTorch's signature
        self,
        ranks: Sequence[int],
        timeout: timedelta | None = None,
        opts: Any = None,
        group_name: str | None = None,
        group_desc: str | None = None,
        device_types: Sequence[torch.device] | None = None,
    ) -> HoraProcessGroup | None:
        """Returns the subgroup of ``ranks``, in that order, or None on a non-member.

        Every rank must call this, each with the ranks of its own subgroup.
        """
        self._splits += 1
        name = group_name or f"{self.getGroupName()}:split:{self._splits}"
        store = PrefixStore(f"{name}/", self._spec.store)
        spec = self._spec.subgroup(ranks, store, timeout or (opts or self.options)._timeout)
        if spec is None:
            return None
        group = HoraProcessGroup(spec)
        group.setGroupName(name)
        group.setGroupDesc(group_desc or f"{self.getGroupDesc()}:split:{self._splits}")
        return group
