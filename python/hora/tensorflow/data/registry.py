"""The registry through which the processes of a tf.data service and a training job find each other.

It is a set of keys with string values. Clients authenticate with a secret key and send JSON.
"""

from __future__ import annotations

import contextlib
import json
import threading
from multiprocessing import AuthenticationError
from multiprocessing.connection import Client, Listener, answer_challenge, deliver_challenge
from typing import Any

from hora._internal.ports import port_for_server
from hora._internal.service_thread import asynchronous_signals_blocked
from hora.errors import WaitTimeoutError

_MAX_REQUEST_BYTES = 1 << 20
_BACKLOG = 1024


class RegistryServer:
    """Serves a registry on its own threads until ``close``."""

    def __init__(self, host: str, key: bytes) -> None:
        with port_for_server() as port:
            self._listener = Listener((host, port), backlog=_BACKLOG)
        self._key = key
        self._values: dict[str, str] = {}
        self._changed = threading.Condition()
        self._replies = 0  # the number of requests that have not been answered
        self.address: Any = self._listener.address
        with asynchronous_signals_blocked():
            threading.Thread(target=self._accept, daemon=True).start()

    def close(self, timeout_s: float) -> None:
        """Stops listening, after the requests in progress have been answered."""
        with self._changed:
            self._changed.wait_for(lambda: not self._replies, timeout_s)
        self._listener.close()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):  # The listener has been closed.
            while True:
                connection = self._listener.accept()
                threading.Thread(target=self._serve, args=(connection,), daemon=True).start()

    def _serve(self, connection: Any) -> None:
        with connection, contextlib.suppress(AuthenticationError, EOFError, OSError):
            deliver_challenge(connection, self._key)
            answer_challenge(connection, self._key)
            updates, keys, timeout_s = json.loads(connection.recv_bytes(_MAX_REQUEST_BYTES))
            with self._changed:
                self._replies += 1
                try:
                    self._values.update(updates)
                    self._changed.notify_all()
                    self._changed.wait_for(lambda: self._values.keys() >= set(keys), timeout_s)
                    connection.send_bytes(json.dumps(list(map(self._values.get, keys))).encode())
                finally:
                    self._replies -= 1
                    self._changed.notify_all()


class RegistryClient:
    """A client of a ``RegistryServer``. Each call uses a connection of its own."""

    def __init__(self, address: tuple[str, int], key: bytes) -> None:
        self._address = address
        self._key = key

    def put(self, key: str, value: str = "") -> None:
        """Sets a key."""
        self._request({key: value}, [], 0)

    def wait(self, keys: list[str], timeout_s: float | None) -> list[str]:
        """Returns the values of the keys once they exist. Raises ``WaitTimeoutError``."""
        values: list[Any] = self._request({}, keys, timeout_s)
        if missing := [key for key, value in zip(keys, values, strict=True) if value is None]:
            raise WaitTimeoutError(
                f"tf.data service: {', '.join(missing)} did not start within {timeout_s} s. Start "
                "both jobs closer together, or increase --timeout of the compute workers"
            )
        return values

    def shutdown(self) -> None:
        """Makes the compute workers exit."""
        self.put("shutdown")

    def wait_for_shutdown(self) -> None:
        """Blocks until a client calls ``shutdown``."""
        self.wait(["shutdown"], None)

    def _request(self, updates: dict[str, str], keys: list[str], timeout_s: float | None) -> Any:
        with Client(self._address, authkey=self._key) as connection:
            connection.send_bytes(json.dumps([updates, keys, timeout_s]).encode())
            return json.loads(connection.recv_bytes())
