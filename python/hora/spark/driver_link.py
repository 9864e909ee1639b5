"""The connections from Spark tasks to the driver, for the ranks' output and for elastic jobs.

A message is a line with a MAC and a JSON list. The MAC covers a nonce from each side, the direction
and a sequence number, so messages cannot be forged or replayed. They are not encrypted.
"""

from __future__ import annotations

import contextlib
import hmac
import json
import secrets
import socket
import threading
from collections.abc import Callable
from typing import Any

from hora._internal.descriptor_limit import raise_descriptor_limit
from hora._internal.ports import listen_on
from hora.errors import HoraError
from hora.membership.store import resolve

_MAX_LINE_BYTES = 1 << 20
_NONCE_BYTES = 16
_HANDSHAKE_TIMEOUT_S = 30.0
_BACKLOG = 1024


class Link:
    """One authenticated connection. ``send`` and ``close`` are thread-safe."""

    def __init__(self, connection: socket.socket, key: str, is_driver: bool) -> None:
        """Runs the handshake. Raises OSError if the peer does not have the key."""
        self._socket = connection
        self._reader = connection.makefile("rb")
        self._lock = threading.Lock()
        self._is_driver = is_driver
        self._sent = self._received = 0
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.settimeout(_HANDSHAKE_TIMEOUT_S)
        connection.sendall(nonce := secrets.token_bytes(_NONCE_BYTES))
        nonces = [nonce, self._reader.read(_NONCE_BYTES)]
        context = b"spark link" + b"".join(nonces if is_driver else nonces[::-1])
        self._key = hmac.digest(bytes.fromhex(key), context, "sha256")
        self.send()
        if self.receive() is None:
            raise ConnectionError("the peer closed the connection or does not have the job key")
        connection.settimeout(None)

    @classmethod
    def connect(cls, address: tuple[str, int], key: str) -> Link:
        """Connects a task to the driver. Raises HoraError."""
        try:
            return cls(socket.create_connection(address, _HANDSHAKE_TIMEOUT_S), key, False)
        except OSError as error:
            raise HoraError(
                f"a Spark task cannot connect to the driver at {address[0]}, port {address[1]}: "
                f"{error}. Check spark.driver.host and the driver's firewall."
            ) from None

    @property
    def local_address(self) -> str:
        """The IP address of this end."""
        return str(self._socket.getsockname()[0])

    def send(self, *values: Any) -> None:
        """Sends a message. Ignores a closed connection, which ``receive`` reports."""
        body = json.dumps(values).encode()
        with self._lock, contextlib.suppress(OSError):
            self._sent += 1
            self._socket.sendall(self._mac(self._is_driver, self._sent, body) + b" " + body + b"\n")

    def receive(self) -> list[Any] | None:
        """Returns the next message, or None if the connection has ended or a message is invalid."""
        try:
            mac, _, body = self._reader.readline(_MAX_LINE_BYTES).rstrip(b"\n").partition(b" ")
        except (OSError, ValueError):  # ValueError: another thread has closed the link
            return None
        self._received += 1
        is_valid = hmac.compare_digest(mac, self._mac(not self._is_driver, self._received, body))
        return list(json.loads(body)) if is_valid else None

    def close(self) -> None:
        """Ends the connection, and wakes a thread that waits in ``receive``."""
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)
        self._reader.close()
        self._socket.close()

    def _mac(self, from_driver: bool, number: int, body: bytes) -> bytes:
        header = f"{from_driver} {number} ".encode()
        return hmac.new(self._key, header + body, "sha256").hexdigest().encode()


class LinkServer:
    """Listens in the driver, and calls ``serve`` on a new thread for each task that connects."""

    def __init__(self, spark_context: Any, key: str, serve: Callable[[Link], None]) -> None:
        raise_descriptor_limit(None)
        conf = spark_context.getConf()
        host = conf.get("spark.driver.host")
        self._listener = listen_on(resolve(conf.get("spark.driver.bindAddress", host)), _BACKLOG)
        self.address: tuple[str, int] = (host, self._listener.getsockname()[1])
        self._key = key
        self._serve = serve
        threading.Thread(target=self._accept_all, daemon=True).start()

    def close(self) -> None:
        """Stops listening. Established connections stay open."""
        self._listener.shutdown(socket.SHUT_RDWR)  # wakes the thread in accept()
        self._listener.close()

    def _accept_all(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                connection, _ = self._listener.accept()
                threading.Thread(target=self._handle, args=[connection], daemon=True).start()

    def _handle(self, connection: socket.socket) -> None:
        with connection:
            try:
                link = Link(connection, self._key, True)
            except OSError:
                return
            with contextlib.closing(link):
                self._serve(link)
