"""Runs the core's rendezvous for a ``torch.distributed`` group, through the group's store.

csrc/hora/membership/bootstrap/rendezvous/rendezvous.h describes the rendezvous.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable, Mapping, Sequence

from hora.membership import native
from hora.membership.rendezvous.torch_store import TorchStore
from hora.membership.topology import Bootstrap
from hora.version import __version__

_DECLINED = "declined"


class Declined(Exception):
    """Rank 0 has declined to form the group. The message gives the reason."""


class DecliningStore(TorchStore):
    """A ``TorchStore`` in which rank 0 may reply that it declines to form the group.

    Attributes:
        reason_to_decline: Called on rank 0 with the records. If it returns a reason,
            ``Rendezvous.run`` raises Declined on all ranks.
    """

    reason_to_decline: Callable[[Sequence[native.RankRecord]], str] | None = None

    def gather(self, own: native.RankRecord, size: int) -> list[native.RankRecord]:
        """Returns the records, or raises Declined after it has replied with the reason."""
        records = super().gather(own, size)
        if self.reason_to_decline and (reason := self.reason_to_decline(records)):
            self.reply(json.dumps({_DECLINED: reason}))
            raise Declined(reason)
        return records

    def request(self, own: native.RankRecord, size: int) -> str:
        """Returns the reply, or raises Declined."""
        text = super().request(own, size)
        with contextlib.suppress(ValueError, KeyError, TypeError, RecursionError):
            raise Declined(json.loads(text)[_DECLINED])
        return text  # The core validates every other reply.


class Rendezvous:
    """One rank's side of the rendezvous.

    Owns the bootstrap store until ``on_complete`` and, on rank 0, the store server until ``close``.
    """

    def __init__(self, store: TorchStore, environ: Mapping[str, str]) -> None:
        self._store = store  # The core refers to it weakly.
        self._native = native.Rendezvous(
            store, environ, "c10d", native.host_identity(), __version__, store.local_address()
        )

    def run(self, rank: int, size: int, key: bytes | None = None) -> Bootstrap:
        """Returns this rank's topology with the endpoint and the job key.

        ``key`` is a job key that all ranks already have. Raises UsageError on every rank if one of
        them cannot join, and the store's RuntimeError if a rank does not arrive.
        """
        return Bootstrap.from_native(self._native.run(rank, size, key))

    def on_complete(self) -> None:
        """Clears the store and closes ``Bootstrap.listen_fd``. Call it once all have joined."""
        self._native.finish()
        self._native.close_listener()

    def close(self) -> None:
        """Stops the store server. Call it after the group has shut down."""
        self._native.close_store_server()

    def abandon(self) -> None:
        """Releases everything, after the group has failed to form."""
        self.on_complete()
        self.close()

    def publish_error(self, message: str, rank: int) -> None:
        """Tells all ranks why ``rank`` cannot join."""
        with contextlib.suppress(OSError, RuntimeError):  # Then the other ranks time out.
            self._store.publish_error(native.init_failure_message(message, rank))
