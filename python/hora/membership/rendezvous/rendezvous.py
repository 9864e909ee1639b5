"""Runs the core's rendezvous for a ``torch.distributed`` group, through the group's store.

csrc/hora/membership/bootstrap/rendezvous/rendezvous.h describes the rendezvous.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable, Iterator, Mapping, Sequence

from hora.errors import UsageError
from hora.membership import native
from hora.membership.processes import host_identity
from hora.membership.rendezvous.torch_store import TorchStore
from hora.membership.topology import Bootstrap
from hora.version import __version__

_DECLINED = "declined"


class Declined(Exception):
    """Rank 0 has declined to form the group. The message gives the reason."""


class _DecliningStore:
    """A ``TorchStore`` in which rank 0 may reply that it declines to form the group."""

    def __init__(self, store: TorchStore) -> None:
        self._store = store
        self.reason_to_decline: Callable[[Sequence[native.RankRecord]], str] = lambda records: ""

    def __getattr__(self, name: str) -> object:
        return getattr(self._store, name)

    def gather(self, own: native.RankRecord, size: int) -> list[native.RankRecord]:
        records = self._store.gather(own, size)
        if reason := self.reason_to_decline(records):
            self._store.reply(json.dumps({_DECLINED: reason}))
            raise Declined(reason)
        return records

    def request(self, own: native.RankRecord, size: int) -> str:
        text = self._store.request(own, size)
        with contextlib.suppress(ValueError, KeyError, TypeError, RecursionError):
            raise Declined(json.loads(text)[_DECLINED])
        return text  # The core validates every other reply.


class Rendezvous:
    """One rank's side of the rendezvous.

    Owns the bootstrap store until ``on_complete`` and, on rank 0, the store server until ``close``.

    Attributes:
        reason_to_decline: Called on rank 0 with the records. If it returns a reason, ``run`` raises
            Declined on all ranks.
    """

    def __init__(self, store: TorchStore, environ: Mapping[str, str]) -> None:
        self.store = store
        self._declining_store = _DecliningStore(store)  # The core refers to it weakly.
        self.reason_to_decline = self._declining_store.reason_to_decline
        self._native = native.Rendezvous(
            self._declining_store, environ, "c10d", host_identity(), __version__,
            store.local_address(),
        )  # fmt: skip

    def run(self, rank: int, size: int, key: bytes | None = None) -> Bootstrap:
        """Returns this rank's topology with the endpoint and the job key.

        ``key`` is a job key that all ranks already have. Raises UsageError on every rank if one of
        them cannot join, and the store's RuntimeError if a rank does not arrive.
        """
        self._declining_store.reason_to_decline = self.reason_to_decline
        return Bootstrap.from_native(self._native.run(rank, size, key))

    def on_complete(self) -> None:
        """Clears the store. Call it after all ranks have joined."""
        self._native.finish()

    def close(self) -> None:
        """Stops the store server. Call it after the group has shut down."""
        self._native.close_store_server()

    def close_listener(self) -> None:
        """Closes ``Bootstrap.listen_fd``. Call it after ``on_complete``."""
        self._native.close_listener()

    def abandon(self) -> None:
        """Releases everything, after the group has failed to form."""
        self.on_complete()
        self.close_listener()
        self.close()

    @contextlib.contextmanager
    def publishing_errors(self, rank: int) -> Iterator[None]:
        """Publishes a UsageError of the enclosed block to all ranks, and re-raises it."""
        try:
            yield
        except UsageError as error:
            with contextlib.suppress(OSError, RuntimeError):  # Then the other ranks time out.
                self.store.publish_error(native.init_failure_message(str(error), rank))
            raise
