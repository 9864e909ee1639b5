"""The choice of listening ports, which HORA_PORT_RANGE limits.

A port that is bound but not listening does not keep another process from binding that number.
Within a range, a reservation therefore also holds an abstract Unix socket named after the port.
csrc/hora/net/socket/port_range.h follows the same protocol.
"""

from __future__ import annotations

import contextlib
import errno
import os
import re
import socket
from collections.abc import Iterator, Mapping

PORT_RANGE = "HORA_PORT_RANGE"
_PORTS_PER_RANK = 2  # the engine and torch.distributed
_PORTS_PER_HOST = 8  # the stores, MASTER_PORT and the agent


class _Reservation(socket.socket):
    """A bound TCP socket that owns the lock on its port number."""

    lock: socket.socket | None = None

    def unlock(self) -> None:
        if self.lock:
            self.lock.close()

    def close(self) -> None:
        super().close()
        self.unlock()


def parse_port_range(text: str) -> str:
    """Normalizes LOW-HIGH. Raises ValueError."""
    match = re.fullmatch(r"([0-9]{1,5}) *- *([0-9]{1,5})", text)
    if not match or not 1 <= int(match[1]) <= int(match[2]) <= 65535:
        raise ValueError(f"{text!r} is not a range of ports from 1 to 65535, as in 20000-20099")
    return f"{int(match[1])}-{int(match[2])}"


def port_range(environ: Mapping[str, str] = os.environ) -> range:
    """Returns the ports of HORA_PORT_RANGE; empty if it is unset. Raises OSError if invalid."""
    if not (text := environ.get(PORT_RANGE, "").strip()):
        return range(0)
    try:
        low, high = map(int, parse_port_range(text).split("-"))
    except ValueError as error:
        raise OSError(f"{PORT_RANGE}: {error}") from None
    return range(low, high + 1)


def reserve_port(address: str = "127.0.0.1", port: int = 0) -> _Reservation:
    """Binds ``port``, or else a free port of the range, without listening. Raises OSError.

    While the socket is open, neither the kernel nor hora selects the port as a free one. A server
    that is given the number can still bind it, because both sockets set SO_REUSEADDR.
    """
    allowed = port_range()
    if not port and not allowed:
        return _bind(address, 0, locks=False)
    if port:
        try:
            return _bind(address, port, locks=port in allowed)
        except OSError as error:
            raise OSError(f"cannot reserve port {port}: {error.strerror}") from None
    # A random start makes it unlikely that a late peer of a closed listener reaches its successor.
    start = int.from_bytes(os.urandom(4), "little")
    for offset in range(len(allowed)):
        try:
            return _bind(address, allowed[(start + offset) % len(allowed)], locks=True)
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise
    raise exhausted_error(allowed)


def listen_on(address: str, count: int) -> socket.socket:
    """Returns a listener on a free port of the range, with a backlog for ``count`` hosts."""
    listener = reserve_port(address)
    listener.listen(count + 16)
    listener.unlock()
    return listener


@contextlib.contextmanager
def port_for_server() -> Iterator[int]:
    """Reserves a port of the range while another library's server starts. Yields 0 without one."""
    if not port_range():
        yield 0
        return
    with reserve_port("0.0.0.0") as reserved:
        yield reserved.getsockname()[1]


def exhausted_error(allowed: range) -> OSError:
    """Returns the error for a range that has too few free ports."""
    return OSError(
        f"no port of {PORT_RANGE}={allowed[0]}-{allowed[-1]} (--port-range) is free. Allow "
        f"{_PORTS_PER_RANK} ports per rank of a host, 1 per parameter server, and "
        f"{_PORTS_PER_HOST} more"
    )


def _bind(address: str, port: int, *, locks: bool) -> _Reservation:
    with contextlib.ExitStack() as stack:
        bound = stack.enter_context(
            _Reservation(socket.AF_INET6 if ":" in address else socket.AF_INET)
        )
        if locks:
            bound.lock = socket.socket(socket.AF_UNIX)
            bound.lock.bind(f"\0hora-port-{port}")
            # PyTorch's store binds the wildcard address, so no address may have a listener.
            _bind("0.0.0.0", port, locks=False).close()
            try:
                _bind("::", port, locks=False).close()
            except OSError as error:
                if error.errno == errno.EADDRINUSE:  # other errors: this host has no IPv6
                    raise
        bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # ignores TIME_WAIT
        bound.bind((address, port))
        stack.pop_all()
    return bound
