"""The store server and the choice of its address. ``hora._internal.ports`` chooses the ports."""

from __future__ import annotations

import os
import socket
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from hora.errors import HoraError
from hora.membership import native

if TYPE_CHECKING:
    from hora.membership.launcher_protocol import RendezvousEndpoint

INTERFACES = "HORA_NETWORK_INTERFACES"
ADVERTISE_ADDRESS = "HORA_ADVERTISE_ADDRESS"
LOOPBACK = "127.0.0.1"
# A reserved address (RFC 5737). Traffic to it would take the default route.
DEFAULT_ROUTE_TARGET = "198.51.100.1"


class StoreHost:
    """Owns a store server, which runs on a C++ thread. Raises HoraError if it cannot listen."""

    def __init__(self, address: str, job_id: str, key: str) -> None:
        server = native.StoreServer
        try:
            self._server = server(address, job_id, bytes.fromhex(key))
        except (RuntimeError, OSError) as error:
            raise HoraError(f"the job's store cannot listen on {address}: {error}") from None

    @property
    def address(self) -> str:
        """The address that ranks connect to, as "ip:port"."""
        return str(self._server.address)

    def close(self) -> None:
        """Stops the server. Clients that are waiting get an error."""
        self._server.close()


def needs_store(environ: Mapping[str, str]) -> bool:
    """Returns whether ranks use the network, and so need a store, even on a single host."""
    return environ.get("HORA_BACKEND", "").startswith("flat-")


def start_store(
    address: str, port: int, job_id: str, key: str, settings: Mapping[str, str]
) -> StoreHost:
    """Starts a store server on a local name or address. Port 0 picks a free port.

    ``settings`` is the ranks' environment. Raises HoraError.
    """
    _export_settings(settings)
    return StoreHost(endpoint(resolve(address), port), job_id, key)


def open_store(peer: str, job_id: str, key: bytes, environ: Mapping[str, str]) -> StoreHost:
    """Starts a store server on the configured interface, or else on the route to ``peer``."""
    interfaces = configured_interfaces(environ)
    address = choose_address(interfaces, LOOPBACK if interfaces else resolve(peer))
    return StoreHost(endpoint(address, 0), job_id, key.hex())


def notify_waiting_ranks(
    point: RendezvousEndpoint, settings: Mapping[str, str], rank: int, message: str
) -> None:
    """Notifies the ranks waiting at ``point`` that ``rank`` has exited. No-op after rendezvous.

    Blocks for a second or two. ``settings`` is the ranks' environment.
    """
    _export_settings(settings)
    key = bytes.fromhex(point.key)
    native.report_init_failure(
        point.store, point.rendezvous, point.job_id, key, rank, message, exited=True
    )


def _export_settings(settings: Mapping[str, str]) -> None:
    """Copies the HORA_* variables to this process, so the core uses the ranks' security mode."""
    os.environ.update({name: value for name, value in settings.items() if name[:5] == "HORA_"})


def choose_address(interfaces: Sequence[str], towards: str) -> str:
    """Returns the numeric address of this host on the first of ``interfaces`` that is up.

    Without interfaces, returns the source address of the route to the numeric address ``towards``.
    Raises HoraError with the requested and the available interfaces.
    """
    choose = native.choose_address
    try:
        return str(choose(list(interfaces), endpoint(towards, 0))).rsplit(":", 1)[0].strip("[]")
    except RuntimeError as error:
        raise HoraError(str(error)) from None


def advertised_address(local: str, environ: Mapping[str, str] = os.environ) -> str:
    """Returns the numeric address at which other hosts reach the address ``local`` of this one."""
    name = environ.get(ADVERTISE_ADDRESS, "").strip()
    return resolve(name) if name and local not in (LOOPBACK, "::1") else local


def endpoint(address: str, port: int) -> str:
    """Returns "ip:port", or "[ip]:port" for IPv6."""
    return f"[{address}]:{port}" if ":" in address else f"{address}:{port}"


def split_endpoint(text: str) -> tuple[str, int]:
    """Returns the address and the port of an ``endpoint`` string."""
    address, _, port = text.rpartition(":")
    return address.strip("[]"), int(port)


def resolve(host: str) -> str:
    """Returns the first numeric address of ``host``. Blocks on the resolver; raises HoraError."""
    try:
        found = socket.getaddrinfo(host.strip("[]"), None, type=socket.SOCK_STREAM)
    except OSError as error:
        raise HoraError(f"{host}: cannot resolve this host name ({error.strerror})") from None
    address = found[0][4]
    # Python omits the zone, which a link-local address (fe80::…) needs.
    zone = int(address[3]) if len(address) == 4 else 0
    return f"{address[0]}%{socket.if_indextoname(zone)}" if zone else str(address[0])


def configured_interfaces(environ: Mapping[str, str]) -> tuple[str, ...]:
    """Returns the interfaces and networks in HORA_NETWORK_INTERFACES; empty if it is unset."""
    return tuple(filter(None, (text.strip() for text in environ.get(INTERFACES, "").split(","))))


def parse_interfaces(text: str) -> str:
    """Normalizes a comma-separated list of interfaces or networks. Raises ValueError."""
    names = [part.strip() for part in text.split(",")]
    allowed = frozenset("abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789._-:/@%")
    if not all(names) or any(part[0] == "-" or set(part) - allowed for part in names):
        raise ValueError(f"{text!r} is not a list of interfaces or networks, as in eth0,10.0.0.0/8")
    return ",".join(names)
