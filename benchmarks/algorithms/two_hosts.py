"""A job on two simulated hosts (network namespaces joined by a link) with two ranks each.

    for record in run(__file__, ["--worker"], mbit=100): ...

Requires root. ../cluster/network.py creates the hosts.
"""

from __future__ import annotations

import json
import os
import secrets
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from benchmarks.cluster.network import Network, unavailable_reason

__all__ = [
    "HOSTS", "RANKS_PER_HOST", "Record", "TwoHosts", "parameter_servers", "report", "run",
    "unavailable_reason",
]  # fmt: skip

Record = dict[str, Any]
HOSTS = 2
RANKS_PER_HOST = 2
PORT = 29_750
TIMEOUT_S = 900


class TwoHosts(Network):
    """Two hosts, each with half of the cores, and the file of a job key that they share."""

    def __init__(self, interfaces: int = 1) -> None:
        super().__init__(HOSTS, interfaces=interfaces)
        self.secret_file = ""

    def _set_up(self) -> None:
        super()._set_up()
        file = self._stack.enter_context(tempfile.NamedTemporaryFile("w"))  # noqa: SIM115
        print(secrets.token_hex(32), file=file, flush=True)
        self.secret_file = file.name

    def enter(self, host: int) -> list[str]:
        """Returns the prefix of a command that runs on the host and its cores."""
        name = self.names[host]
        return self.command(name, "taskset", "-c", ",".join(map(str, self.cores(name))))


def report(record: Record, output: Path | None) -> None:
    """Prints ``record`` as a JSON line and appends it to ``output``, if given."""
    line = json.dumps(record)
    print(line)
    if output:
        with output.open("a") as out:
            print(line, file=out)


@contextmanager
def parameter_servers(
    network: TwoHosts, endpoints: Sequence[tuple[int, int]]
) -> Iterator[dict[str, str]]:
    """Starts a server on each (host, link) and yields the environment variables for the ranks."""
    addresses = [f"{network.address(network.names[h], link)}:{PORT + 2}" for h, link in endpoints]
    variables = {"HORA_SECRET_FILE": network.secret_file, "HORA_DATA_PLANE": "auth"}
    servers = []
    try:
        for (host, _), address in zip(endpoints, addresses, strict=True):
            command = (sys.executable, "-m", "hora.cli", "server", "--listen", address)
            argv = [*network.enter(host), *command]
            server = subprocess.Popen(argv, stdout=subprocess.DEVNULL, env=os.environ | variables)
            servers.append(server)
        yield variables | {"HORA_SERVERS": ",".join(addresses)}
    finally:
        for server in servers:
            server.terminate()
            server.wait()


def run(
    script: str,
    argv: Sequence[str],
    mbit: int,
    backend: str = "tcp",
    *,
    has_servers: bool = False,
) -> list[Record]:
    """Runs ``script`` on all ranks at ``mbit`` Mbit/s and returns the JSON lines of rank 0.

    ``has_servers`` also starts one parameter server per host.
    """
    with ExitStack() as stack:
        network = stack.enter_context(TwoHosts())
        stack.enter_context(network.limited(mbit))
        endpoints = [(host, 0) for host in range(HOSTS)] if has_servers else []
        servers = stack.enter_context(parameter_servers(network, endpoints)) if endpoints else {}
        launchers: list[subprocess.Popen[str]] = []
        try:
            for host in range(HOSTS):
                launch = (sys.executable, "-m", "hora.launch", "--nnodes", str(HOSTS))
                launch += ("--node-rank", str(host), "--nproc-per-node", str(RANKS_PER_HOST))
                launch += ("--master-addr", network.address("h1"), "--master-port", str(PORT))
                launch += ("--secret-file", network.secret_file, "--no-prefix")
                launch += ("--backend", backend, "--data-plane", "auth")
                command = [*network.enter(host), *launch, "--", sys.executable, script, *argv]
                environment = os.environ | {"GLOO_SOCKET_IFNAME": "eth0", "OMP_NUM_THREADS": "1"}
                environment |= servers
                environment |= {"MASTER_ADDR": network.address("h1"), "MASTER_PORT": str(PORT + 1)}
                pipe = subprocess.PIPE if host == 0 else None
                launchers.append(subprocess.Popen(command, stdout=pipe, env=environment, text=True))
            output, _ = launchers[0].communicate(timeout=TIMEOUT_S)
            if any(launcher.wait(timeout=TIMEOUT_S) for launcher in launchers):
                raise SystemExit("benchmark job failed: a launcher exited with a nonzero status")
        finally:
            for launcher in launchers:
                launcher.terminate()  # also stops its ranks; no effect after it has exited
                launcher.wait()
    return [json.loads(line) for line in output.splitlines() if line.startswith("{")]
