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
from hora.torch.distributed.gloo_backend import GlooBackend
from hora.torch.distributed.tracing import OperatorSupport

# Typed as Any because the base methods have overloads that only C++ and old scripts use.
_Base: Any = ProcessGroup


def _unsupported(limitation: str) -> Any:
    """Returns a method that raises ``UsageError``; the inherited one would report no backend."""

    def raise_unsupported(*_: Any, **__: Any) -> NoReturn:
        raise UsageError(f"hora's process groups {limitation}")

    return raise_unsupported


class HoraProcessGroup(Collectives, OperatorSupport, _Base):  # type: ignore[misc]
    """The process group that ``init_process_group("hora")`` and ``new_group`` create."""

    device_group: Any = None  # PyTorch's group for the tensors that hora does not serve

    def __init__(self, membership: GroupSpec) -> None:
        """Blocks until all ranks have joined. Raises ``HoraError`` on failure."""
        super().__init__(membership.rank, membership.size)
        self._labels = {"name": "", "desc": ""}
        self._splits = 0
        self._initialize(membership)

    def _initialize(self, membership: GroupSpec) -> None:
        self._connect(membership)

    def name(self) -> str:
        """Returns "hora", or "gloo" if the group replaces a Gloo group.

        PyTorch's C++ code must not see "gloo": DDP would then look for a ``ProcessGroupGloo``.
        """
        return self._spec.backend

    def _get_backend_name(self) -> str:
        return self.name()

    @property
    def _device_types(self) -> list[torch.device]:
        return [torch.device(device) for device in self._spec.devices]

    def setGroupName(self, name: str) -> None:
        """Sets the group's name. PyTorch calls this once."""
        self._labels["name"] = name
        self._publish_labels()

    def getGroupName(self) -> str:
        """Returns the name that PyTorch assigned to the group."""
        return self._labels["name"]

    def setGroupDesc(self, description: str) -> None:
        """Sets the group's description. PyTorch calls this once."""
        self._labels["desc"] = description
        self._publish_labels()

    def getGroupDesc(self) -> str:
        """Returns the description that the user gave the group."""
        return self._labels["desc"]

    group_name = property(getGroupName)
    group_desc = property(getGroupDesc)

    def get_group_store(self) -> Any:
        """Returns the store used for rendezvous."""
        return self._spec.store

    def get_backend(self, device: torch.device | str) -> Any:
        """Returns the backend for ``device``: the group itself, or a stand-in for Gloo's."""
        if (kind := torch.device(device).type) not in self._spec.devices:
            raise RuntimeError(f"No backend type associated with device type {kind}")  # as PyTorch
        return GlooBackend.of(self) if self._spec.backend == "gloo" else self

    def _get_backend(self, device: torch.device | str) -> Any:
        return self.get_backend(device)

    def _backend_id(self, backend_type: Any) -> int:
        return int(self._id())

    # --- Unsupported features --------------------------------------------------------------------

    supports_reconfigure = supports_window = use_pg_for_symm_mem_rendezvous = False
    get_reconfigure_handle = reconfigure = _unsupported(
        "have fixed ranks unless created with init_process_group(…, enable_reconfigure=True)"
    )
    merge_remote_group = _unsupported("cannot be merged; create a new group")
    new_window = _unsupported("do not support windows")
    _register_on_completion_hook = _unsupported("do not support hooks")
    register_abort_hook = register_pre_hook = register_post_hook = _register_on_completion_hook
    unregister_abort_hook = unregister_pre_hook = unregister_post_hook = register_abort_hook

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
        name, description = self._labels_of_split(group_name, group_desc)
        spec = self._spec_of_split(ranks, name, timeout, opts)
        if spec is None:
            return None
        group = self._create_subgroup(spec)
        group.setGroupName(name)
        group.setGroupDesc(description)
        return group

    def _labels_of_split(self, name: str | None, description: str | None) -> tuple[str, str]:
        """Counts a split and returns the name and the description of its subgroup."""
        self._splits += 1
        suffix = f":split:{self._splits}"
        return name or self.getGroupName() + suffix, description or self.getGroupDesc() + suffix

    def _spec_of_split(
        self, ranks: Sequence[int], name: str, timeout: timedelta | None, opts: Any
    ) -> GroupSpec | None:
        # The disjoint subgroups of one split may have the same name.
        store = PrefixStore(f"{name}/{min(ranks, default=0)}/", self._spec.store)
        return self._spec.subgroup(ranks, store, timeout or (opts or self.options)._timeout, name)

    def _create_subgroup(self, spec: GroupSpec) -> HoraProcessGroup:
        return HoraProcessGroup(spec)
