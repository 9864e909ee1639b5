"""A function called as one rank of a job, in a process that another engine has started."""

from __future__ import annotations

import contextlib
import os
import secrets
import tempfile
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from hora import _core, runtime
from hora.errors import HoraError, PeerFailedError, ShutDownError, WaitTimeoutError
from hora.exit_hooks import describe
from hora.launch.ranks.environment import reserve_port
from hora.membership.launchers.cluster_task import VARIABLE as MEETING
from hora.membership.launchers.cluster_task import encode_endpoint
from hora.membership.rendezvous.rendezvous import open_store
from hora.membership.secret_file import VARIABLE as SECRET_FILE
from hora.membership.secret_file import Secret
from hora.membership.topology import HostLayout

__all__ = ["ClusterTask", "RendezvousHost", "first_cause", "assign_ranks_by_host", "is_consequence"]


@dataclass(frozen=True)
class ClusterTask:
    """What all ranks are to do. It travels through the engine's own channel, with the job's key."""

    function: Callable[..., Any]
    args: Sequence[Any]
    kwargs: Mapping[str, Any]
    size: int
    key: str

    @classmethod
    def of(
        cls, function: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any], size: int
    ) -> ClusterTask:
        """With a key of its own."""
        return cls(function, args, kwargs, size, secrets.token_hex(32))

    def as_rank(self, rank: int, meeting: Mapping[str, str]) -> Any:
        """Returns the function's result; ``meeting``: the variables of a ``RendezvousHost``."""
        with tempfile.NamedTemporaryFile("w", prefix="hora-") as file:  # others cannot read it
            file.write(self.key)
            file.flush()
            return self.with_variables({
                "RANK": str(rank), "WORLD_SIZE": str(self.size), SECRET_FILE: file.name, **meeting,
            })  # fmt: skip

    def with_variables(self, variables: Mapping[str, str]) -> Any:
        """Returns the function's result, where ``hvd.init()`` finds these in the environment.

        In the end the process is as before: engines use it again.
        """
        before = dict(os.environ)
        os.environ.update(variables)
        try:
            return self.function(*self.args, **self.kwargs)
        except Exception as error:
            if runtime.is_initialized():  # or the others would wait for this rank
                with contextlib.suppress(HoraError):
                    _core.abort(f"rank {runtime.rank()} ended with {describe(error)}")
            raise
        finally:
            runtime.shutdown()
            os.environ.clear()
            os.environ.update(before)


class RendezvousHost:
    """Where the ranks of a ``ClusterTask`` meet, in the process of rank 0, until all have returned.

    Owns a store, and a free port for a store of PyTorch's, if the function wants one.
    ``variables`` tell the ranks of both.
    """

    def __init__(self, key: str, hosts: Sequence[str]) -> None:
        """``hosts``: that of each process, as for ``assign_ranks_by_host``."""
        sizes = Counter(hosts)
        names = list(sizes)
        secret = Secret.of(bytes.fromhex(key))
        self._port = reserve_port("0.0.0.0")
        self._store = open_store(names[-1], secret.job_id, bytes.fromhex(key), os.environ)
        self.variables = {
            "MASTER_ADDR": names[0], "MASTER_PORT": str(self._port.getsockname()[1]),
            MEETING: encode_endpoint(self._store.address, HostLayout(tuple(sizes.values()))),
        }  # fmt: skip

    def close(self) -> None:
        """Nobody meets here again."""
        self._store.close()
        self._port.close()


def assign_ranks_by_host(hosts: Sequence[str]) -> list[int]:
    """The rank of each process, given its host: all of one host come before those of the next."""
    first = {host: place for place, host in reversed(list(enumerate(hosts)))}
    order = sorted(range(len(hosts)), key=lambda place: (first[hosts[place]], place))
    return [order.index(place) for place in range(len(hosts))]


def is_consequence(error: Exception) -> bool:
    """Whether a rank has only suffered from another one's end, or waited for it in vain."""
    return isinstance(error, PeerFailedError | ShutDownError | WaitTimeoutError)


def first_cause(errors: Sequence[Exception]) -> Exception:
    """Of what several ranks have raised."""
    return next((error for error in errors if not is_consequence(error)), errors[0])
