"""Process groups whose membership can change while the processes keep running.

PyTorch 2.14 requests one with ``init_process_group(…, enable_reconfigure=True)``. Each rank obtains
a handle, the script collects the handles of the live ranks, and those ranks call
``torch.distributed._reconfigure`` with the same handles and an unused ``uuid``.
"""

from __future__ import annotations

import secrets
from dataclasses import replace
from typing import Any

from torch._C._distributed_c10d import PrefixStore

from hora.errors import UsageError
from hora.torch.distributed.communicator import GroupSpec
from hora.torch.distributed.dist_errors import store_error
from hora.torch.distributed.routing_group import RoutingProcessGroup
from hora.torch.distributed.work import Work

_NO_GROUP = 2**31 - 1  # an ID that no engine group has


class ReconfigurableProcessGroup(RoutingProcessGroup):
    """A process group that starts disconnected, and can connect with other ranks each time."""

    supports_reconfigure = is_resizable = True

    def _initialize(self, spec: GroupSpec) -> None:
        self._attach_disconnected(spec)
        self._initial_spec = self._spec
        self._handle = f"hora:{spec.rank:07}:{secrets.token_hex(8)}"

    def _attach_disconnected(self, spec: GroupSpec) -> None:
        self._communicator = None
        self._attach(spec, _NO_GROUP)

    def rank(self) -> int:
        """Returns this rank's index in the current group."""
        return self._spec.rank

    def size(self) -> int:
        """Returns the size of the current group."""
        return self._spec.size

    getRank = rank  # for C++
    getSize = size  # for C++

    @property
    def is_connected(self) -> bool:
        """Whether the group has an engine."""
        return self._communicator is not None

    def connect(self, spec: GroupSpec, timeout_s: float | None = None) -> None:
        """Leaves the current group, and blocks until the ranks of ``spec`` have joined.

        ``timeout_s`` limits only the rendezvous. After a ``HoraError`` the group is disconnected.
        """
        self.disconnect()
        self._connect_within(spec, timeout_s or spec.timeout_s)

    def disconnect(self) -> None:
        """Leaves the current group and releases its engine. Idempotent."""
        if self.is_connected:
            self._close()
            self._attach_disconnected(self._spec)

    def _close(self) -> None:
        for group in self._device_groups():
            group.abort()  # a shutdown would wait for lost ranks
        self.device_group = None
        self._pairs = {}
        self.shutdown()

    def get_reconfigure_handle(self) -> str:
        """Returns the handle that identifies this process in ``reconfigure`` on all ranks."""
        return self._handle

    def reconfigure(self, opts: Any) -> Work:
        """Leaves the group and blocks until the ranks of ``opts.handles`` have formed a new one.

        A list of handles gives the rank order; a set is ordered by initial rank. After a failure
        this process has no group, and may retry with a new ``uuid``.
        """
        handles = opts.handles if isinstance(opts.handles, list) else sorted(opts.handles)
        if self._handle not in handles:
            raise UsageError(
                f"reconfigure: this rank's handle {self._handle} is not among {handles}"
            )
        store = PrefixStore(f"reconfigured/{opts.uuid}", self._initial_spec.store)
        self._claim_uuid(store, opts.uuid)
        spec = replace(
            self._initial_spec,
            rank=handles.index(self._handle),
            ranks=tuple(range(len(handles))),
            store=store,
            timeout_s=self._spec.timeout_s,
            key_label=f"{self._initial_spec.key_label}, reconfigured {opts.uuid}",
        )
        self.connect(spec, opts.timeout.total_seconds() if opts.timeout else None)
        return self._done

    def _claim_uuid(self, store: Any, uuid: int) -> None:
        try:
            uses = store.add(self._handle, 1)
        except RuntimeError as error:
            raise store_error(
                "reconfigure: the torch.distributed store used for rendezvous is unreachable. "
                "Host it in a process that outlives the ranks",
                error,
            ) from error
        if uses > 1:
            raise UsageError(f"reconfigure: uuid {uuid} was already used; pass a new one")
