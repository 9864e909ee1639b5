"""Values, lists and events in a ``torch.distributed.Store``."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, Sequence
from concurrent import futures
from datetime import timedelta
from typing import Any

from hora._internal.service_thread import asynchronous_signals_blocked

_FIRST_POLL_S = 0.005
_CHECK_INTERVAL_S = 0.1
_JOIN_TIMEOUT_S = 2.0
# TCPStore logs a warning when its wait times out, so the caller's deadline must come first.
_STORE_TIMEOUT = timedelta(days=14)


class Keys:
    """The keys of any store that has ``set``, ``get`` and ``add``.

    ``wait`` polls. This class serves ``FileStore``, because a shared file system has no
    notifications, and stores from outside PyTorch, whose ``wait`` is optional and may be impossible
    to interrupt. If the store has no ``check``, a counter beside each key records that the key
    exists, because ``get`` blocks on a missing key. Errors of the store are RuntimeError.
    """

    _has_check: bool | None = None  # None until the store has been asked

    def __init__(self, store: Any) -> None:
        self._store = store

    def add(self, key: str, amount: int) -> int:
        """Adds ``amount`` to a counter and returns the sum."""
        return int(self._store.add(key, amount))

    def write(self, key: str, value: str) -> None:
        """Sets a value."""
        self._store.set(key, value)
        if not self._can_check():
            self.add(f"{key}/exists", 1)

    def read(self, key: str) -> str:
        """Returns a value, or "" if it is unset."""
        return bytes(self._store.get(key)).decode() if self._exists(key) else ""

    def erase(self, key: str) -> None:
        """Empties a value, and deletes its key if the store supports that."""
        self.write(key, "")
        if self._can_check():
            with contextlib.suppress(RuntimeError):
                self._store.delete_key(key)

    def append(self, key: str, line: str) -> None:
        """Appends a line to a list."""
        self.write(f"{key}/{self.add(key, 1)}", line)

    def read_list(self, key: str) -> list[str]:
        """Returns the lines of a list."""
        lines = (self.read(f"{key}/{index + 1}") for index in range(self.add(key, 0)))
        return [line for line in lines if line]

    def erase_list(self, key: str) -> None:
        """Erases the lines of a list."""
        for index in range(self.add(key, 0)):
            self.erase(f"{key}/{index + 1}")

    def notify(self, event: str, ranks: Sequence[int]) -> None:
        """Ends the present and future waits of at least ``ranks`` for ``event``."""
        self.write(event, "")

    def wait(self, event: str, rank: int, check: Callable[[], None]) -> None:
        """Blocks until ``rank`` is notified of ``event``. ``check`` raises to cancel the wait."""
        interval_s = _FIRST_POLL_S
        while not self._exists(event):
            check()
            time.sleep(interval_s)
            interval_s = min(2 * interval_s, _CHECK_INTERVAL_S)

    def close(self) -> None:
        """Releases what ``wait`` has opened."""

    def _can_check(self) -> bool:
        if self._has_check is None:
            try:
                self._store.check(["hora"])
                self._has_check = True
            except RuntimeError:  # A lost connection fails the next call too.
                self._has_check = False
        return self._has_check

    def _exists(self, key: str) -> bool:
        return bool(self._store.check([key]) if self._can_check() else self.add(f"{key}/exists", 0))


class BlockingKeys(Keys):
    """The keys of a store that notifies its waiters, such as ``HashStore``."""

    _has_check = True

    def wait(self, event: str, rank: int, check: Callable[[], None]) -> None:
        """Blocks in the store. Short timeouts let ``check`` and signal handlers run."""
        while not self._exists(event):
            check()
            # HashStore and EtcdStore report a timeout by these errors. After any other error of
            # the store, ``_exists`` fails too.
            with contextlib.suppress(RuntimeError, LookupError):
                self._store.wait([event], timedelta(seconds=_CHECK_INTERVAL_S))


class TcpKeys(BlockingKeys):
    """The keys of a ``TCPStore``. Every method but ``wait`` takes at most one round trip.

    ``TCPStore.wait`` ignores signals and locks its connection. It therefore runs on another thread
    and a second connection. Each rank waits for a key of its own, which it sets to cancel the wait.
    """

    _second_connection: Any = None

    def read(self, key: str) -> str:
        """Uses ``compare_set``, because ``get`` takes two round trips and needs an existing key."""
        return bytes(self._store.compare_set(key, "", "")).decode()

    def append(self, key: str, line: str) -> None:
        """Appends to one value."""
        self._store.append(key, line + "\n")

    def read_list(self, key: str) -> list[str]:
        """Reads one value."""
        return self.read(key).splitlines()

    def erase_list(self, key: str) -> None:
        """Erases one value."""
        self.erase(key)

    def notify(self, event: str, ranks: Sequence[int]) -> None:
        """Sets the keys of all ``ranks`` in one call."""
        self._store.multi_set([f"{event}/{rank}" for rank in ranks], [""] * len(ranks))

    def wait(self, event: str, rank: int, check: Callable[[], None]) -> None:
        """Blocks in the store."""
        done: futures.Future[None] = futures.Future()
        thread = threading.Thread(
            target=self._run_wait, args=(event, rank, done), name="hora-rendezvous", daemon=True
        )
        with asynchronous_signals_blocked():
            thread.start()
        try:
            while not futures.wait([done], _CHECK_INTERVAL_S).done:
                check()
        finally:
            if not done.done():  # A thread that leaves PyTorch during exit aborts the process.
                with contextlib.suppress(RuntimeError):  # Then the thread fails too.
                    self.notify(event, [rank])
            thread.join(_JOIN_TIMEOUT_S)
        done.result()

    def close(self) -> None:
        """Closes the second connection."""
        self._second_connection = None

    def _run_wait(self, event: str, rank: int, done: futures.Future[None]) -> None:
        try:
            connection = self._second_connection
            if connection is None:
                connection = self._second_connection = self._store.clone()
            connection.wait([f"{event}/{rank}"], _STORE_TIMEOUT)
        except Exception as error:
            done.set_exception(error)
        else:
            done.set_result(None)


def open_keys(store: Any) -> Keys:
    """Returns the fastest access to ``store``."""
    kind = type(innermost_store(store))
    name = kind.__name__ if kind.__module__.startswith("torch.") else ""
    if name == "TCPStore" and hasattr(store, "clone"):  # Older versions of PyTorch have no clone.
        return TcpKeys(store)
    return BlockingKeys(store) if name in ("HashStore", "EtcdStore") else Keys(store)


def innermost_store(store: Any) -> Any:
    """Returns the store behind any number of ``PrefixStore`` objects."""
    while hasattr(store, "underlying_store"):
        store = store.underlying_store
    return store
