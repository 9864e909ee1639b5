"""The addresses of a job's parameter servers, and their startup on the launcher's host."""

from __future__ import annotations

import socket
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import replace

from hora._internal.ports import port_range, reserve_port
from hora.launch.options.job_spec import JobSpec, MultiHostSpec, NodeSpec
from hora.launch.parameter_servers.monitor import ServerMonitor
from hora.membership.launcher_protocol import new_job_key
from hora.membership.offers import local_address_for, offer_of, offer_of_name, server_address
from hora.membership.secret_file import VARIABLE as SECRET_FILE
from hora.membership.secret_file import write_secret_to_memfd
from hora.membership.store import DEFAULT_ROUTE_TARGET, LOOPBACK, endpoint

SERVERS = "HORA_SERVERS"
_SERVER_PORT_OFFSET = 2  # the store's port and MASTER_PORT precede the servers' ports


@contextmanager
def start_parameter_servers(spec: JobSpec) -> Iterator[JobSpec]:
    """Runs the job's servers on this host. Yields the job with their addresses in its settings.

    The servers stop at the end of the context, or once this process and its children have exited.
    With one launcher per host, node 0 runs them. If agents run them (``JobSpec.servers_on_host``),
    only the servers' key is added to the settings. The calling process must be single-threaded.
    Raises HoraError or OSError.
    """
    if spec.servers == 0:
        yield spec
        return
    if spec.servers_on_host(0):
        secret = write_secret_to_memfd(new_job_key())
        yield replace(spec, settings={**spec.settings, SECRET_FILE: secret})
        return
    reserved: list[socket.socket] = []
    if isinstance(spec.cluster, NodeSpec):
        node = spec.cluster
        ports = [node.master_port + _SERVER_PORT_OFFSET + index for index in range(spec.servers)]
        offers = [offer_of_name(node.master_address, port) for port in ports]
        host = local_address_for(node.master_address) if node.node == 0 else ""
        reserved = [reserve_port(port=port) for port in ports if host and port in port_range()]
        addresses = [endpoint(host, port) for port in ports]
        secret = str(node.secret_file)
    else:
        reserved = [reserve_port(_local_address(spec)) for _ in range(spec.servers)]
        addresses = [endpoint(*port_socket.getsockname()[:2]) for port_socket in reserved]
        offers = [offer_of(address) for address in addresses]
        secret = write_secret_to_memfd(new_job_key())
    variables = {SERVERS: format_servers(offers), SECRET_FILE: secret}
    job = replace(spec, settings={**spec.settings, **variables})
    if isinstance(spec.cluster, NodeSpec) and spec.cluster.node != 0:
        yield job
        return
    monitor = ServerMonitor()
    monitor.start(addresses, job.settings)
    try:
        yield job
    finally:
        monitor.close()
        for port_socket in reserved:
            port_socket.close()


def format_servers(offers: Iterable[str]) -> str:
    """Returns the value of HORA_SERVERS, in which "+" separates the addresses of one server."""
    return ",".join(offer.replace(",", "+") for offer in offers)


def _local_address(spec: JobSpec) -> str:
    """Returns the address at which the ranks reach this host."""
    if not isinstance(spec.cluster, MultiHostSpec):
        return LOOPBACK
    others = [host.advertise or host.address for host in spec.cluster.hosts if not host.is_local]
    return server_address(others[-1] if others else DEFAULT_ROUTE_TARGET)
