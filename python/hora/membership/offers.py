"""The addresses that a listener offers to other hosts, and a peer's choice among them.

An offer is a comma-separated list of "ip:port" in order of preference; see
csrc/hora/net/socket/offer.h. The functions here may block on the resolver, and raise HoraError.
"""

from __future__ import annotations

import contextlib
import os
import socket
import time
from collections.abc import Mapping
from typing import Any

from hora._internal.ports import PORT_RANGE, reserve_port
from hora.errors import HoraError, reraising
from hora.membership import native
from hora.membership.store import (
    ADVERTISE_ADDRESS,
    DEFAULT_ROUTE_TARGET,
    INTERFACES,
    choose_address,
    configured_interfaces,
    endpoint,
    resolve_all,
    split_endpoint,
)

_BACKLOG = 1024
_RETRY_INTERVAL_S = 0.2
_ATTEMPT_TIMEOUT_S = 5.0  # long enough for a turn of each address


class Listeners:
    """Listens on ``address`` and the other usable addresses of this host, all on one free port.

    The port stays reserved until ``close``. The constructor raises HoraError or OSError.
    """

    def __init__(self, address: str) -> None:
        self._reservation = reserve_port(address)
        self.port = int(self._reservation.getsockname()[1])
        self.address = endpoint(address, self.port)
        self.sockets = [_listen(self.address)]
        listening = [self.address]
        for other in other_addresses(self.address):
            with contextlib.suppress(OSError):  # the address is tentative, or its port is in use
                self.sockets.append(_listen(other))
                listening.append(other)
        with reraising(RuntimeError, HoraError):
            self.offer = native.make_offer(listening)

    def take_first(self) -> socket.socket:
        """Replaces the listeners with a new one at ``address``, which the caller owns."""
        self.stop_listening()
        return _listen(self.address)

    def take_wildcard(self) -> socket.socket:
        """Replaces the listeners with one on the wildcard address, which the caller owns."""
        has_ipv6 = any(each.family == socket.AF_INET6 for each in self.sockets)
        self.stop_listening()
        return socket.create_server(
            ("", self.port),
            family=socket.AF_INET6 if has_ipv6 else socket.AF_INET,
            backlog=_BACKLOG,
            dualstack_ipv6=has_ipv6,
        )

    def stop_listening(self) -> None:
        """Closes the listeners, so that a server can bind the port."""
        while self.sockets:
            self.sockets.pop().close()

    def close(self) -> None:
        """Closes the listeners and releases the port."""
        self.stop_listening()
        self._reservation.close()


def export_network_settings(settings: Mapping[str, str]) -> None:
    """Copies the settings that govern listeners to this process, where the core reads them."""
    names = settings.keys() & {PORT_RANGE, ADVERTISE_ADDRESS, INTERFACES}
    os.environ.update({name: settings[name] for name in names})


def other_addresses(local: str) -> list[str]:
    """Returns where a server at the "ip:port" ``local`` should also listen."""
    port = split_endpoint(local)[1]
    others = native.other_addresses(list(configured_interfaces(os.environ)), local)
    return [endpoint(split_endpoint(other)[0], port) for other in others]


def offer_of(local: str) -> str:
    """Returns the offer of a server that will listen at ``local`` and its ``other_addresses``."""
    with reraising(RuntimeError, HoraError):
        return native.make_offer([local, *other_addresses(local)])


def offer_of_name(host: str, port: int) -> str:
    """Returns an offer with all addresses of the name ``host``."""
    return ",".join(endpoint(address, port) for address in resolve_all(host))


def local_address_for(host: str) -> str:
    """Returns where a server must listen so that other hosts reach it under the name ``host``."""
    addresses = resolve_all(host)
    for address in addresses:
        with contextlib.suppress(OSError), socket.socket(_family(address)) as probe:
            probe.bind(_socket_address(address, 0))
            return address
    if os.environ.get(ADVERTISE_ADDRESS):
        return server_address(DEFAULT_ROUTE_TARGET)
    raise HoraError(
        f"cannot listen on {host}: it is not an address of this host. If it is translated to one, "
        f"also pass it as --advertise-address ({ADVERTISE_ADDRESS})"
    )


def server_address(peer: str) -> str:
    """Returns the preferred local address of a server whose clients include the host ``peer``."""
    with reraising(RuntimeError, HoraError):
        chosen = native.choose_server_address(list(configured_interfaces(os.environ)), peer)
    return split_endpoint(chosen)[0]


def candidates(offer: str) -> list[str]:
    """Returns the "ip:port" entries of ``offer`` that this host should try, at least one."""
    with reraising(RuntimeError, HoraError):
        return native.read_offer(offer)


def first_routable(offer: str, known_to_work: str = "") -> str:
    """Chooses an "ip:port" of a server that does not listen yet. Sends nothing.

    Prefers the IP address ``known_to_work``, and then the first to which this host has a route.
    """
    entries = sorted(candidates(offer), key=lambda each: split_endpoint(each)[0] != known_to_work)
    for entry in entries:
        with contextlib.suppress(HoraError):
            choose_address((), split_endpoint(entry)[0])
            return entry
    return entries[0]


def reach(offer: str, timeout_s: float, *, waits_for_server: bool = False) -> str:
    """Returns the first "ip:port" of ``offer`` that accepts a connection. Blocks.

    A refused connection is final unless ``waits_for_server`` is set.
    """
    deadline = time.monotonic() + timeout_s
    while True:
        try:
            limit_s = _ATTEMPT_TIMEOUT_S if waits_for_server else timeout_s
            with reraising(RuntimeError, HoraError):
                return native.reach(offer, min(limit_s, timeout_s))
        except HoraError:
            if not waits_for_server or time.monotonic() >= deadline:
                raise
        time.sleep(_RETRY_INTERVAL_S)  # no event signals that the server has started


def _listen(local: str) -> socket.socket:
    address, port = split_endpoint(local)
    target = _socket_address(address, port)
    return socket.create_server(target, family=_family(address), backlog=_BACKLOG)


def _family(address: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in address else socket.AF_INET


def _socket_address(address: str, port: int) -> tuple[Any, ...]:
    """Returns the argument of ``bind``, with the zone of a link-local address."""
    return socket.getaddrinfo(address, port, type=socket.SOCK_STREAM)[0][4]
