"""Ranks that run the functions that a driver process sends them.

    with Network(3) as network, fork_ranks(network, [2, 1, 1]) as ranks:
        ranks.call(dist.init_process_group, "hora")
        assert ranks.call(dist.get_rank) == [0, 1, 2, 3]

The ranks receive requests and reply on Unix sockets, which adds no traffic to the tested network.
"""

from __future__ import annotations

import ctypes
import functools
import gc
import itertools
import multiprocessing
import os
import runpy
import sys
import traceback
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from multiprocessing import forkserver
from multiprocessing.connection import Connection, wait
from typing import Any
from unittest import mock

from benchmarks.cluster.network import Network, enter_host

TIMEOUT_S = 90
# The fork server imports these modules once for all ranks. DDP imports torch._dynamo.
_PRELOADED = ["torch", "torch._dynamo", "hora.arrays", "hora.torch", "hora.torch.distributed"]
# The parameter of mallopt(3) for each of glibc's variables.
_MALLOC_PARAMETERS = {"MALLOC_TRIM_THRESHOLD_": -1, "MALLOC_MMAP_THRESHOLD_": -3}
_INT_MAX = 2**31 - 1
_ports = itertools.count(20_000, 10)  # jobs on the same hosts need different ports
_processes: dict[int, multiprocessing.process.BaseProcess] = {}  # the running ranks, by PID


class JobError(Exception):
    """A rank failed, timed out or computed a wrong result."""


class Ranks:
    """The driver's connections to processes that run ``serve``."""

    def __init__(self, timeout_s: float = TIMEOUT_S) -> None:
        self.connections: list[Connection] = []
        self._timeout_s = timeout_s

    def call(self, function: Callable[..., Any], *args: Any) -> list[Any]:
        """Returns the result of ``function(*args)`` on each rank."""
        return self.call_on(range(len(self.connections)), function, *args)

    def call_on(self, ranks: Iterable[int], function: Callable[..., Any], *args: Any) -> list[Any]:
        """Like ``call``, on some ranks. A failure disconnects all ranks and raises ``JobError``."""
        if not self.connections:
            raise JobError("the job has already ended")
        pending = {self.connections[rank]: rank for rank in ranks}
        results = dict.fromkeys(pending.values())
        try:
            for connection in pending:
                connection.send((function, args))
            while pending:
                ready = wait(list(pending), self._timeout_s)
                if not ready:
                    late = sorted(pending.values())
                    raise JobError(f"ranks {late} did not reply within {self._timeout_s:g} s")
                for connection in ready:
                    results[pending[connection]], error = connection.recv()
                    if error:
                        raise JobError(error)
                    del pending[connection]
        except (EOFError, ConnectionError) as error:
            raise JobError(f"rank {pending[connection]} exited") from error
        finally:
            if pending:
                self.disconnect()
        return list(results.values())

    def disconnect(self) -> None:
        """Closes the connections. Each rank exits when its current call returns."""
        while self.connections:
            self.connections.pop().close()


def serve(driver: Connection) -> None:
    """Replies to each request with a result and an error text, until the driver disconnects."""
    while True:
        try:
            function, args = driver.recv()
        except (EOFError, ConnectionError):
            return
        try:
            reply = function(*args), ""
        except Exception as error:
            traceback.print_exc()
            reply = None, f"{type(error).__name__} on rank {os.environ.get('RANK', '?')}: {error}"
        try:
            driver.send(reply)
        except ConnectionError:
            return


def run_script(path: str, *arguments: str) -> None:
    """Runs a script on a rank as ``python path arguments`` does. Raises unless it succeeds."""
    sys.argv = [path, *arguments]
    sys.path.insert(0, os.path.dirname(os.path.abspath(path)))
    try:
        runpy.run_path(path, run_name="__main__")
    except SystemExit as request:
        if request.code:
            raise JobError(f"{path} called exit({request.code!r})") from None
    finally:
        sys.stdout.flush()


def preload(*modules: str) -> None:
    """Makes this process's fork server import further modules, unless it has already started."""
    _PRELOADED.extend(modules)


@functools.cache  # only the first call changes the environment, which other threads may be reading
def _fork_server() -> multiprocessing.context.ForkServerContext:
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(_PRELOADED)
    # PyTorch reads these on import. c10d would warn that mapped addresses have no host names.
    with mock.patch.dict(os.environ, OMP_NUM_THREADS="1", TORCH_CPP_LOG_LEVEL="ERROR"):
        forkserver.ensure_running()
    return context


@contextmanager
def fork_ranks(
    network: Network,
    ranks_per_host: Sequence[int],
    variables: Mapping[str, str] | None = None,
    *,
    divides_cores: bool = False,
    timeout_s: float = TIMEOUT_S,
    parent: Ranks | None = None,
) -> Iterator[Ranks]:
    """Starts ranks with the environment of torchrun and one thread each, and kills them on exit.

    Args:
        network: The hosts.
        ranks_per_host: The number of ranks on h1, h2, and so on.
        variables: Additional environment variables.
        divides_cores: Whether each rank is bound to its share of its host's share of the cores.
            The ranks of a host with fewer cores than ranks use all of them.
        timeout_s: How long a call waits for the next reply.
        parent: One process that starts the ranks, so that they have its interpreter and packages.
    """

    def in_parent(function: Callable[..., Any], *args: Any) -> Any:
        return parent.call(function, *args)[0] if parent else function(*args)

    if parent:  # it needs this process's key to receive a connection
        parent.call(_set_authkey, bytes(multiprocessing.current_process().authkey))
    else:
        _fork_server()
    shared = os.environ | {
        "WORLD_SIZE": str(sum(ranks_per_host)),
        "MASTER_ADDR": network.address("h1"),
        "MASTER_PORT": str(next(_ports)),
        "GLOO_SOCKET_IFNAME": "eth0",
        "OMP_NUM_THREADS": "1",
        **(variables or {}),
    }
    ranks = Ranks(timeout_s)
    pids: list[int] = []
    try:
        for host, count in enumerate(ranks_per_host):
            name = network.names[host]
            for local_rank in range(count):
                cores = network.cores(name) if divides_cores else sorted(os.sched_getaffinity(0))
                if divides_cores and len(cores) >= count:
                    cores = cores[local_rank::count]
                own = {"RANK": len(pids), "GROUP_RANK": host}
                own |= {"LOCAL_RANK": local_rank, "LOCAL_WORLD_SIZE": count}
                environment = shared | {key: str(value) for key, value in own.items()}
                near, far = multiprocessing.Pipe()
                ranks.connections.append(near)
                with far:
                    args = (far, network.namespace(name), name, cores, environment)
                    pids.append(in_parent(_start_rank, *args))
        ranks.call(os.getpid)  # waits until every rank is on its host
        yield ranks
    finally:
        with suppress(JobError):  # if the parent has ended, the network kills its ranks
            in_parent(_kill_ranks, pids)
        ranks.disconnect()


def _set_authkey(key: bytes) -> None:
    multiprocessing.current_process().authkey = key


def _start_rank(driver: Connection, *args: Any) -> int:
    with driver:
        process = _fork_server().Process(target=_run_rank, args=(driver, *args))
        process.start()
    _processes[process.pid] = process
    return process.pid


def _kill_ranks(pids: Sequence[int]) -> None:
    for pid in pids:
        _processes[pid].kill()
    for process in map(_processes.pop, pids):
        process.join()
        process.close()


def _apply_malloc_variables() -> None:
    """Makes glibc follow the environment, which it has read only at the fork server's start."""
    for name, parameter in _MALLOC_PARAMETERS.items():
        if name in os.environ:
            ctypes.CDLL(None).mallopt(parameter, min(int(os.environ[name]), _INT_MAX))


def _run_rank(
    driver: Connection, namespace: str, host: str, cores: Iterable[int], environment: dict[str, str]
) -> None:
    from hora import c10d_backend

    gc.freeze()  # a collection would copy the pages that the ranks share
    enter_host(namespace, host)
    os.sched_setaffinity(0, cores)
    os.environ.clear()
    os.environ.update(environment)
    _apply_malloc_variables()
    c10d_backend.register()  # `import torch` called it before HORA_REPLACE_GLOO was set
    serve(driver)
