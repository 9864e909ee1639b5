"""Runs a function as one rank of a job, in a process that Ray or Spark has started."""

from __future__ import annotations

import contextlib
import os
import signal
import threading
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from hora import _core, runtime
from hora._internal.descriptor_limit import raise_descriptor_limit
from hora._internal.ports import reserve_port
from hora.core.exit_hooks import describe_exception
from hora.core.ops import load_sequence_counters
from hora.elastic.stages.replay import stages
from hora.errors import HoraError
from hora.launch.options.horovod_variables import enable_alias
from hora.launch.ranks.environment import HostEnvironment, launcher_variables
from hora.membership.detect import ELASTIC_TIMEOUT
from hora.membership.launcher_protocol import new_job_key
from hora.membership.launchers.cluster_task import VARIABLE as RENDEZVOUS
from hora.membership.launchers.cluster_task import encode_endpoint
from hora.membership.offers import server_address
from hora.membership.secret_file import VARIABLE as SECRET_FILE
from hora.membership.secret_file import Secret, temporary_secret_file
from hora.membership.store import INTERFACES, start_store
from hora.membership.topology import HostLayout

_suspended_handlers: list[Callable[..., Any]] = []  # of SIGCHLD; has at most one item


@dataclass(frozen=True)
class ClusterTask:
    """The call that every rank makes, and the job key. Ray or Spark sends it to the workers."""

    function: Callable[..., Any]
    args: Sequence[Any]
    kwargs: Mapping[str, Any]
    size: int
    key: str

    @classmethod
    def create(
        cls, function: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any], size: int
    ) -> ClusterTask:
        """Returns a task with a new job key."""
        return cls(function, args, kwargs, size, new_job_key())

    def run_as_rank(self, rank: int, variables: Mapping[str, str]) -> Any:
        """Calls the function as ``rank``, with the ``variables`` of a ``RendezvousHost``."""
        with rank_session(self.key, rank, variables):
            return call_or_abort(self.function, *self.args, **self.kwargs)

    def __reduce__(self) -> tuple[Any, ...]:
        return _empty_task, (), vars(self)


def _empty_task() -> ClusterTask:
    """Runs in a worker before it unpickles the function, whose module may import Horovod."""
    enable_alias()
    return object.__new__(ClusterTask)


def call_or_abort(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Returns the function's result. An exception also aborts the job on the other ranks."""
    try:
        with _handling_child_exits():
            return function(*args, **kwargs)
    except Exception as error:
        if runtime.is_initialized():  # otherwise the peers would wait for this rank
            with contextlib.suppress(HoraError):
                _core.abort(f"rank {runtime.rank()} ended with {describe_exception(error)}")
        raise


@contextlib.contextmanager
def _handling_child_exits() -> Iterator[None]:
    """Limits a Python handler of SIGCHLD to the calls of the script's functions.

    PyTorch's handler raises an exception if a worker of a ``DataLoader`` is killed. A persistent
    worker outlasts the call, and Ray kills it together with the actor. Between calls, the exception
    would reach the code of Ray or Spark. A loader also detects a dead worker without the handler.
    """
    is_main_thread = threading.current_thread() is threading.main_thread()
    if is_main_thread and _suspended_handlers:
        signal.signal(signal.SIGCHLD, _suspended_handlers.pop())
    try:
        yield
    finally:
        if is_main_thread and callable(handler := signal.getsignal(signal.SIGCHLD)):
            _suspended_handlers.append(handler)
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)


@contextlib.contextmanager
def job_environment(variables: Mapping[str, str]) -> Iterator[None]:
    """Sets environment variables for a job. Ray and Spark reuse the process afterward.

    On exit, shuts hora down and restores the environment. ``import horovod`` in the function
    imports hora, although no launcher has set PYTHONPATH on this host.
    """
    enable_alias()
    saved_environ = dict(os.environ)
    os.environ.update(variables)
    try:
        yield
    finally:
        runtime.shutdown()
        # In the next job, this process must agree with a replacement, which has run no job before.
        load_sequence_counters({})
        stages.start_job()
        os.environ.clear()
        os.environ.update(saved_environ)


@contextlib.contextmanager
def rank_session(key: str, rank: int, variables: Mapping[str, str]) -> Iterator[None]:
    """Makes ``hora.init()`` join as ``rank``. ``variables`` come from a ``RendezvousHost``."""
    layout = HostLayout(tuple(map(int, variables[RENDEZVOUS].split()[1:])))
    topology = layout.place(rank)
    master = variables["MASTER_ADDR"], int(variables["MASTER_PORT"])
    host = HostEnvironment(layout, topology.host, os.uname().nodename, *master, horovod=True)
    with temporary_secret_file(key) as path:
        own = {**launcher_variables(host, topology), SECRET_FILE: path}
        with job_environment({**own, **variables}):
            yield


def job_variables(
    env: Mapping[str, object] | None,
    nics: str | Iterable[str] | None,
    start_timeout_s: float | None,
    elastic_timeout_s: float | None = None,
    verbose: int = 1,
) -> dict[str, str]:
    """Returns the ranks' environment variables for Horovod's options. ``env`` takes precedence."""
    variables = {
        INTERFACES: nics if isinstance(nics, str) else ",".join(sorted(nics or ())),
        "HORA_START_TIMEOUT_SECONDS": start_timeout_s,
        ELASTIC_TIMEOUT: elastic_timeout_s,
        "HORA_LOG_LEVEL": "info" if verbose > 1 else None,
    }
    given = {name: value for name, value in variables.items() if value}
    return {name: str(value) for name, value in {**given, **(env or {})}.items()}


class RendezvousHost:
    """The rendezvous endpoint of a ``ClusterTask``, kept open by rank 0's process.

    It owns the store, and reserves MASTER_PORT in case the function starts a PyTorch store.
    ``variables`` holds the addresses of both, for the ranks' environment.
    """

    def __init__(self, key: str, hosts: Sequence[str]) -> None:
        """Opens the store. ``hosts`` is the host of each process."""
        sizes = Counter(hosts)
        names = list(sizes)
        secret = Secret.of(bytes.fromhex(key))
        raise_descriptor_limit(len(hosts))
        self._port = reserve_port("0.0.0.0")
        self._store = start_store(server_address(names[-1]), 0, secret.job_id, key, {})
        self.variables = {
            "MASTER_ADDR": names[0],
            "MASTER_PORT": str(self._port.getsockname()[1]),
            RENDEZVOUS: encode_endpoint(self._store.address, HostLayout(tuple(sizes.values()))),
        }

    def close(self) -> None:
        """Closes the store and releases the port."""
        self._store.close()
        self._port.close()


def assign_ranks_by_host(hosts: Sequence[str]) -> list[int]:
    """Returns the rank of each process, given its host. The ranks of a host are consecutive."""
    first = {host: index for index, host in reversed(list(enumerate(hosts)))}
    order = sorted(range(len(hosts)), key=lambda index: (first[hosts[index]], index))
    return [order.index(index) for index in range(len(hosts))]
