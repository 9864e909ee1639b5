"""Runs a function as one rank of a job, in a process that Ray or Spark has started."""

from __future__ import annotations

import contextlib
import os
import tempfile
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from hora import _core, runtime
from hora.errors import HoraError
from hora.exit_hooks import describe_exception
from hora.launch.ranks.environment import reserve_port
from hora.membership.launcher_protocol import new_job_key
from hora.membership.launchers.cluster_task import VARIABLE as RENDEZVOUS
from hora.membership.launchers.cluster_task import encode_endpoint
from hora.membership.rendezvous.rendezvous import open_store
from hora.membership.secret_file import VARIABLE as SECRET_FILE
from hora.membership.secret_file import Secret
from hora.membership.topology import HostLayout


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
        with tempfile.NamedTemporaryFile("w", prefix="hora-") as file:  # mode 0600
            file.write(self.key)
            file.flush()
            own = {"RANK": str(rank), "WORLD_SIZE": str(self.size), SECRET_FILE: file.name}
            return self.run_with_env({**own, **variables})

    def run_with_env(self, variables: Mapping[str, str]) -> Any:
        """Calls the function with additional environment variables and returns its result.

        Afterward, shuts hora down and restores the environment, because the process is reused.
        """
        saved_environ = dict(os.environ)
        os.environ.update(variables)
        try:
            return self.function(*self.args, **self.kwargs)
        except Exception as error:
            if runtime.is_initialized():  # otherwise the peers would wait for this rank
                with contextlib.suppress(HoraError):
                    _core.abort(f"rank {runtime.rank()} ended with {describe_exception(error)}")
            raise
        finally:
            runtime.shutdown()
            os.environ.clear()
            os.environ.update(saved_environ)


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
        self._port = reserve_port("0.0.0.0")
        self._store = open_store(names[-1], secret.job_id, bytes.fromhex(key), os.environ)
        self.variables = {
            "MASTER_ADDR": names[0], "MASTER_PORT": str(self._port.getsockname()[1]),
            RENDEZVOUS: encode_endpoint(self._store.address, HostLayout(tuple(sizes.values()))),
        }  # fmt: skip

    def close(self) -> None:
        """Closes the store and releases the port."""
        self._store.close()
        self._port.close()


def assign_ranks_by_host(hosts: Sequence[str]) -> list[int]:
    """Returns the rank of each process, given its host. The ranks of a host are consecutive."""
    first = {host: index for index, host in reversed(list(enumerate(hosts)))}
    order = sorted(range(len(hosts)), key=lambda index: (first[hosts[index]], index))
    return [order.index(index) for index in range(len(hosts))]
