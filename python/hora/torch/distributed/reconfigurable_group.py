"""Groups that form anew, with other ranks, while the processes go on.

PyTorch 2.14 asks for them by ``init_process_group(…, enable_reconfigure=True)``. Each rank gets a
handle for itself, the script collects those of the ranks that are there, and all of them call
``torch.distributed._reconfigure`` with the same handles and a number that has not been used.
"""

from __future__ import annotations

import secrets
from datetime import timedelta
from typing import Any

from torch._C._distributed_c10d import PrefixStore

from hora.errors import PeerFailedError, UsageError
from hora.torch.distributed.communicator import Membership, derived
from hora.torch.distributed.process_group import HoraProcessGroup
from hora.torch.distributed.work import Work

__all__ = ["ReconfigurableProcessGroup"]

_NOWHERE = 2**31 - 1  # a group that the engine does not have


class ReconfigurableProcessGroup(HoraProcessGroup):
    """Has no other ranks until it is configured for the first time."""

    supports_reconfigure = True

    def _begin(self, membership: Membership) -> None:
        self._first = membership
        self._handle = f"hora:{membership.rank:07}:{secrets.token_hex(8)}"
        self._use(membership, _NOWHERE)

    def rank(self) -> int:
        """In the group as it is now."""
        return self._membership.rank

    def size(self) -> int:
        """Of the group as it is now."""
        return self._membership.size

    getRank, getSize = rank, size  # for C++

    def get_reconfigure_handle(self) -> str:
        """What stands for this process in ``reconfigure``, on all ranks."""
        return self._handle

    def reconfigure(self, opts: Any) -> Work:
        """Leaves the group, and blocks until the ranks of all handles have formed another one.

        Ranks have the order of the handles; those in a set, that in which they were numbered first.
        A failure leaves this process without a group; it may try again, with another number.
        """
        handles = opts.handles if isinstance(opts.handles, list) else sorted(opts.handles)
        if self._handle not in handles:
            raise UsageError(
                f"reconfigure: this rank's handle {self._handle} is not among {handles}"
            )
        store = PrefixStore(f"reconfigured/{opts.uuid}", self._first.store)
        self._claim(store, opts.uuid)
        self.shutdown()
        key, patience_s = self._first.key, self._membership.patience_s
        membership = Membership(
            rank=handles.index(self._handle),
            ranks=tuple(range(len(handles))),
            store=store,
            patience_s=opts.timeout.total_seconds() if opts.timeout else patience_s,
            key=None if key is None else derived(key, f"reconfigured {opts.uuid}"),
        )
        self._form(membership)
        self.set_timeout(timedelta(seconds=patience_s))
        return self._done

    def _claim(self, store: Any, uuid: int) -> None:
        try:
            times = store.add(self._handle, 1)
        except RuntimeError as error:
            raise PeerFailedError(
                "the store of torch.distributed, through which ranks meet again, has gone: let it "
                "be in a process that stays"
            ) from error
        if times > 1:
            raise UsageError(f"reconfigure: the number {uuid} was already used; take another one")
