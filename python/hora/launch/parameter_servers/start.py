"""The addresses of a job's parameter servers, and their startup on the launcher's host."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace

from hora._internal.ports import reserve_port
from hora.errors import HoraError
from hora.launch.options.job_spec import JobSpec, MultiHostSpec, NodeSpec
from hora.launch.parameter_servers.monitor import ServerMonitor
from hora.membership.launcher_protocol import new_job_key
from hora.membership.secret_file import VARIABLE as SECRET_FILE
from hora.membership.secret_file import write_secret_to_memfd
from hora.membership.store import (
    DEFAULT_ROUTE_TARGET,
    LOOPBACK,
    choose_address,
    configured_interfaces,
    endpoint,
    resolve,
)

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
        host, port = (
            resolve(spec.cluster.master_address),
            spec.cluster.master_port + _SERVER_PORT_OFFSET,
        )
        addresses = [endpoint(host, port + index) for index in range(spec.servers)]
        secret = str(spec.cluster.secret_file)
    else:
        reserved = [reserve_port(_local_address(spec)) for _ in range(spec.servers)]
        addresses = [endpoint(*port_socket.getsockname()[:2]) for port_socket in reserved]
        secret = write_secret_to_memfd(new_job_key())
    variables = {SERVERS: ",".join(addresses), SECRET_FILE: secret}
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


def _local_address(spec: JobSpec) -> str:
    """Returns the address at which the ranks reach this host."""
    if not isinstance(spec.cluster, MultiHostSpec):
        return LOOPBACK
    target = DEFAULT_ROUTE_TARGET
    for host in spec.cluster.hosts:
        if not host.is_local:
            with suppress(HoraError):  # the name may be an ssh alias
                target = resolve(host.address)
    return choose_address(configured_interfaces({**os.environ, **spec.settings}), target)
