"""Which parameter servers a job has, where, and how its ranks are told."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace

from hora.errors import HoraError
from hora.launch.options.job_spec import JobSpec, NodeSpec, MultiHostSpec
from hora.launch.parameter_servers.monitor import ServerMonitor
from hora.launch.ranks.environment import reserve_port
from hora.membership.launcher_protocol import new_job_key
from hora.membership.secret_file import VARIABLE as SECRET_FILE
from hora.membership.secret_file import write_secret_to_memfd
from hora.membership.store import (
    DEFAULT_ROUTE_TARGET,
    LOOPBACK,
    choose_address,
    endpoint,
    configured_interfaces,
    resolve,
)

SERVERS = "HORA_SERVERS"
_PORTS_OF_RANKS = 2  # from the master's port on: the store's, and MASTER_PORT


@contextmanager
def start_parameter_servers(spec: JobSpec) -> Iterator[JobSpec]:
    """Runs a job's servers on this host; yields the job, whose ranks are told where they are.

    They end after the context, or when this process and its children have ended. Call it where
    there is one thread. Raises HoraError or OSError. With a launcher on each host, node 0 has the
    servers. Where agents are to start them (``JobSpec.servers_on_host``), the job only gets their key.
    """
    if spec.servers == 0:
        yield spec
        return
    if spec.servers_on_host(0):
        secret = write_secret_to_memfd(new_job_key())
        yield replace(spec, settings={**spec.settings, SECRET_FILE: secret})
        return
    holders: list[socket.socket] = []
    if isinstance(spec.where, NodeSpec):
        host, port = resolve(spec.where.master_address), spec.where.master_port + _PORTS_OF_RANKS
        addresses = [endpoint(host, port + index) for index in range(spec.servers)]
        secret = str(spec.where.secret_file)
    else:
        holders = [reserve_port(_address(spec)) for _ in range(spec.servers)]
        addresses = [endpoint(*holder.getsockname()[:2]) for holder in holders]
        secret = write_secret_to_memfd(new_job_key())
    told = {SERVERS: ",".join(addresses), SECRET_FILE: secret}
    job = replace(spec, settings={**spec.settings, **told})
    if isinstance(spec.where, NodeSpec) and spec.where.node != 0:
        yield job
        return
    monitor = ServerMonitor()
    monitor.start(addresses, job.settings)
    try:
        yield job
    finally:
        monitor.close()
        for holder in holders:
            holder.close()


def _address(spec: JobSpec) -> str:
    """Where ranks reach this host."""
    if not isinstance(spec.where, MultiHostSpec):
        return LOOPBACK
    towards = DEFAULT_ROUTE_TARGET
    for host in spec.where.hosts:
        if not host.is_local:
            with suppress(HoraError):  # ssh may know it by another name
                towards = resolve(host.address)
    return choose_address(configured_interfaces({**os.environ, **spec.settings}), towards)
