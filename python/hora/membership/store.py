"""The store server and the choice of its address. ``hora._internal.ports`` chooses the ports."""

from __future__ import annotations

import os
import socket
from collections.abc import Mapping, Sequence

from hora.errors import HoraError, reraising
from hora.membership import native

INTERFACES = "HORA_NETWORK_INTERFACES"
ADVERTISE_ADDRESS = "HORA_ADVERTISE_ADDRESS"
RACK = "HORA_RACK"
RACKS = "HORA_RACKS"
LOOPBACK = "127.0.0.1"
# A reserved address (RFC 5737). Traffic to it would take the default route.
DEFAULT_ROUTE_TARGET = "198.51.100.1"


def needs_store(environ: Mapping[str, str]) -> bool:
    """Returns whether ranks use the network, and so need a store, even on a single host."""
    return environ.get("HORA_BACKEND", "").startswith("flat-")


def start_store(
    address: str, port: int, job_id: str, key: str, settings: Mapping[str, str]
) -> native.StoreServer:
    """Starts a store server, on a C++ thread, at a local name or address. Port 0 picks a free port.

    ``settings`` has the ranks' variables that this process lacks. Raises HoraError.
    """
    export_settings(settings)
    local = endpoint(resolve(address), port)
    server = native.StoreServer
    interfaces = list(configured_interfaces(os.environ))
    with reraising((RuntimeError, OSError), HoraError):
        return server(local, job_id, bytes.fromhex(key), interfaces)


def export_settings(settings: Mapping[str, str]) -> None:
    """Copies the HORA_* variables to this process, so the core uses the ranks' security mode."""
    os.environ.update({name: value for name, value in settings.items() if name[:5] == "HORA_"})


def choose_address(interfaces: Sequence[str], towards: str) -> str:
    """Returns the numeric address of this host on the first of ``interfaces`` that is up.

    Without interfaces, returns the source address of the route to the numeric address ``towards``.
    Raises HoraError with the requested and the available interfaces.
    """
    choose = native.choose_address
    with reraising(RuntimeError, HoraError):
        return str(choose(list(interfaces), endpoint(towards, 0))).rsplit(":", 1)[0].strip("[]")


def endpoint(address: str, port: int) -> str:
    """Returns "ip:port", or "[ip]:port" for IPv6."""
    return f"[{address}]:{port}" if ":" in address else f"{address}:{port}"


def split_endpoint(text: str) -> tuple[str, int]:
    """Returns the address and the port of an ``endpoint`` string."""
    address, _, port = text.rpartition(":")
    return address.strip("[]"), int(port)


def resolve(host: str) -> str:
    """Returns the first of ``resolve_all(host)``."""
    return resolve_all(host)[0]


def resolve_all(host: str) -> list[str]:
    """Returns the numeric addresses of ``host``. Blocks on the resolver; raises HoraError."""
    try:
        found = socket.getaddrinfo(host.strip("[]"), None, type=socket.SOCK_STREAM)
    except OSError as error:
        raise HoraError(f"{host}: cannot resolve this host name ({error.strerror})") from None
    # Unlike the tuples, getnameinfo includes the zone, which a link-local address (fe80::…) needs.
    return list(dict.fromkeys(socket.getnameinfo(f[4], socket.NI_NUMERICHOST)[0] for f in found))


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
