"""Ranks started by torchrun, or by any launcher that sets the variables of torch's ``env://``."""

from __future__ import annotations

import importlib
import os
import socket
import sys
import time
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any

from hora._internal.descriptor_limit import raise_descriptor_limit
from hora._internal.running_clock import RunningClock
from hora.errors import HoraError, PeerFailedError, UsageError
from hora.membership import native
from hora.membership.launchers.launcher import PythonLauncher
from hora.membership.processes import ancestors
from hora.membership.rendezvous.rendezvous import Rendezvous
from hora.membership.rendezvous.torch_store import NUM_NODES, RUN_ID, PeerReportedError, TorchStore
from hora.membership.topology import MAX_SIZE, Bootstrap, RankTopology, single_rank_bootstrap

TOPOLOGY_VARIABLES = ("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE")
_MASTER = ("MASTER_ADDR", "MASTER_PORT")
_RESTART_COUNT = "TORCHELASTIC_RESTART_COUNT"
_AGENT_STORE = "TORCHELASTIC_USE_AGENT_STORE"
_NUMBERING_HINT = "start one torchrun on each host"
_MODULES = ("torchrun", "torch.distributed.run", "torch.distributed.launch")
_WARN_AFTER_S = 2.0
# torchrun opens its store before it starts the ranks, so a refused connection is final.
_AGENT_TIMEOUT_S = 3.0
_CONNECT_TIMEOUT_S = 3.0
_RETRY_S = 0.1
_PUBLISH_TIMEOUT_S = 1.0


class TorchrunLauncher(PythonLauncher):
    """torchrun. The ranks agree on an endpoint in the TCPStore at MASTER_ADDR:MASTER_PORT."""

    name = "torchrun"
    variables = (*TOPOLOGY_VARIABLES, *_MASTER, RUN_ID, _RESTART_COUNT, _AGENT_STORE, NUM_NODES)

    def on_rank_replaced(self) -> None:
        """Forces a new rendezvous, the only way for the new process to get the endpoint."""
        self.is_stale = self.bootstrap is not None and self.bootstrap.launcher == self.name

    def local_error_store(self) -> native.LocalErrorStore:
        """Returns the error store of the sibling ranks that must use the same MASTER_* values.

        The parent must be torchrun itself. Another caller of ``elastic_launch`` may start several
        jobs.
        """
        environ, parent = self.environ, next(ancestors(), None)
        has_siblings = RUN_ID in environ and environ.get("WORLD_SIZE") != "1"
        if not (has_siblings and parent and _is_torchrun(parent.argv)):
            return native.LocalErrorStore(0)
        attempt = [environ.get(_RESTART_COUNT, "0")]
        if not self._has_agent_store():  # A script may split its ranks into several groups.
            attempt += [environ.get(name, "") for name in _MASTER]
        return native.LocalErrorStore(parent.pid, "/".join(attempt))

    def describe_job(self) -> str:
        """Returns the variables by which the ranks find each other."""
        names = [name for name in (*_MASTER, RUN_ID) if name in self.environ]
        return ", ".join(f"{name}={self.environ[name]}" for name in names)

    def _connect(self, timeout: float) -> Bootstrap:
        environ = self.environ
        present = {name: environ[name] for name in TOPOLOGY_VARIABLES if name in environ}
        has_master = any(name in environ for name in _MASTER)
        if present == {"WORLD_SIZE": "1"} or (
            present == {"RANK": "0", "WORLD_SIZE": "1"} and not has_master
        ):
            return single_rank_bootstrap("none")  # The variables are left over from another job.
        # A plain env:// launcher, such as PyTorchJob, does not set the LOCAL_* variables.
        has_local = any(name in environ for name in TOPOLOGY_VARIABLES[2:])
        names = TOPOLOGY_VARIABLES if has_local else TOPOLOGY_VARIABLES[:2]
        native.require_variables(environ, (*names, *_MASTER), "a launcher such as torchrun")
        local_errors = self.local_error_store()
        try:
            address, port = self._master()
            topology = RankTopology(*native.read_topology(environ, names))
            nodes = native.parse_variable(NUM_NODES, environ.get(NUM_NODES, "1"), 1, MAX_SIZE)
            if nodes > topology.size:
                raise UsageError(
                    f"WORLD_SIZE={topology.size} with {NUM_NODES}={nodes}: torchrun starts at "
                    "least one rank on each node"
                )
            if topology.size == 1:
                return single_rank_bootstrap(self.name)
            local_errors.check_same_job(self.describe_job())
        except UsageError as error:
            self.report_init_failure(str(error))
            raise
        raise_descriptor_limit(topology.size)  # rank 0 may host the store
        try:
            return self._rendezvous(topology, timeout, local_errors)
        except ImportError as error:
            message = f"RANK={topology.rank} is set, but torch cannot be imported: {error}"
            raise UsageError(message) from error
        except HoraError:
            raise
        except RuntimeError as error:
            message = (
                f"rank {topology.rank} of {topology.size} could not rendezvous at "
                f"MASTER_ADDR:MASTER_PORT={address}:{port} within {timeout:g} s: "
                f"{str(error).splitlines()[0]}"
            )
            local_errors.publish_error(
                native.init_failure_message(message)
            )  # The store is unusable.
            raise PeerFailedError(message) from error

    def _rendezvous(
        self, topology: RankTopology, timeout: float, local_errors: native.LocalErrorStore
    ) -> Bootstrap:
        has_agent = self._has_agent_store()
        try:
            tcp_store = _open_tcp_store(
                *self._master(), topology.size, is_server=topology.rank == 0 and not has_agent,
                timeout=timeout, has_agent=has_agent, local_error=local_errors.error,
            )  # fmt: skip
            store = TorchStore(tcp_store, self.environ, timeout, local_errors.error)
            rendezvous = Rendezvous(store, self.environ, self.name, _NUMBERING_HINT, local_errors)
            self.rendezvous = rendezvous
            return rendezvous.run(topology)
        except BaseException:
            local_errors.clear()
            raise

    def _publish_error(self, message: str) -> None:
        self.local_error_store().publish_error(message)
        address, port = self._master()
        timeout = _PUBLISH_TIMEOUT_S
        socket.create_connection((address, port), timeout=timeout).close()  # Fails fast.
        store = _open_tcp_store(address, port, 1, is_server=False, timeout=timeout, has_agent=True)
        TorchStore(store, self.environ, timeout).publish_error(message)

    def _has_agent_store(self) -> bool:
        return self.environ.get(_AGENT_STORE) == "True"

    def _master(self) -> tuple[str, int]:
        port = native.parse_variable("MASTER_PORT", self.environ.get("MASTER_PORT", ""), 1, 65535)
        if not (address := self.environ.get("MASTER_ADDR")):
            raise UsageError("MASTER_ADDR='' is empty; it must name the host of rank 0")
        return address, port


def _is_torchrun(argv: Sequence[str]) -> bool:
    """Returns whether ``argv`` runs torchrun: directly, as a Python script, or with ``-m``."""
    for index, argument in enumerate(argv):
        if os.path.basename(argument) == "torchrun":
            return True
        if argument == "-m":
            return any(module in _MODULES for module in argv[index + 1 : index + 2])
        if index and not argument.startswith("-"):
            return False  # Another script.
    return False


def _open_tcp_store(
    address: str,
    port: int,
    size: int,
    *,
    is_server: bool,
    timeout: float,
    has_agent: bool,
    local_error: Callable[[], str] = str,
) -> Any:
    distributed: Any = importlib.import_module("torch.distributed")
    if not is_server:
        waited_s = _wait_for_listener(address, port, timeout, has_agent, local_error)
        timeout = max(1.0, timeout - waited_s)
    # multi_tenant lets a later torch.distributed.init_process_group use the same port.
    options = {"wait_for_workers": False, "multi_tenant": True}
    return distributed.TCPStore(
        address, port, size, is_server, timedelta(seconds=timeout), **options
    )


def _wait_for_listener(
    address: str, port: int, timeout: float, has_agent: bool, local_error: Callable[[], str]
) -> float:
    """Waits until the port accepts connections and returns the elapsed seconds.

    TCPStore would wait silently and fail with a native backtrace. Raises RuntimeError on timeout,
    and PeerReportedError if ``local_error`` returns an error.
    """
    clock = RunningClock(_CONNECT_TIMEOUT_S)
    server = "torchrun" if has_agent else "the process of RANK=0"
    has_warned = False
    while True:
        attempt_s = min(_CONNECT_TIMEOUT_S, timeout - clock.now())
        try:
            with socket.create_connection((address, port), timeout=max(_RETRY_S, attempt_s)):
                return clock.now()
        except OSError as error:
            waited_s = clock.now()
            cause = error.strerror or str(error)
            is_refused = isinstance(error, ConnectionRefusedError)
        if message := local_error():
            raise PeerReportedError(message)
        if waited_s >= timeout or (has_agent and is_refused and waited_s >= _AGENT_TIMEOUT_S):
            raise RuntimeError(f"cannot connect ({cause}); is {server} running there?")
        if waited_s > _WARN_AFTER_S and not has_warned:
            has_warned = True
            print(
                f"hora: still waiting for {server} at MASTER_ADDR:MASTER_PORT={address}:{port} "
                f"({cause}); timing out in {timeout - waited_s:.0f} s",
                file=sys.stderr, flush=True,
            )  # fmt: skip
        time.sleep(min(_RETRY_S, timeout - waited_s))  # No event signals a new listener.
