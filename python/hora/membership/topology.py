"""A rank's position in the job, and the information it needs to connect to its peers."""

from __future__ import annotations

import mmap
import secrets
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import accumulate
from typing import Any

from hora.membership import native


@dataclass(frozen=True)
class RankTopology:
    """The position of one rank in the job.

    ``cross_rank`` and ``cross_size`` count the hosts that have a rank with this ``local_rank``.
    """

    rank: int
    size: int
    local_rank: int
    local_size: int
    cross_rank: int
    cross_size: int
    host: int = field(default=-1, kw_only=True)  # Index in the HostLayout; -1 if unknown.

    def as_tuple(self) -> tuple[int, int, int, int, int, int]:
        """Returns the arguments of ``_core.Topology``."""
        return (
            self.rank,
            self.size,
            self.local_rank,
            self.local_size,
            self.cross_rank,
            self.cross_size,
        )


@dataclass(frozen=True)
class HostLayout:
    """The number of ranks on each host. Every host has at least one."""

    sizes: tuple[int, ...]

    @classmethod
    def fill(cls, slots: Sequence[int], size: int) -> HostLayout:
        """Assigns ``size`` ranks to the hosts in order and omits hosts that stay empty."""
        sizes: list[int] = []
        for capacity in slots:
            taken = min(capacity, size - sum(sizes))
            if taken > 0:
                sizes.append(taken)
        return cls(tuple(sizes))

    @property
    def size(self) -> int:
        """The total number of ranks."""
        return sum(self.sizes)

    def ranks_of(self, host: int) -> range:
        """Returns the ranks of the host with this index."""
        first = sum(self.sizes[:host])
        return range(first, first + self.sizes[host])

    def place(self, rank: int) -> RankTopology:
        """Returns the topology of ``rank``."""
        ends = list(accumulate(self.sizes))
        host = next(index for index, end in enumerate(ends) if rank < end)
        local_rank = rank - (ends[host] - self.sizes[host])
        peers = [index for index, count in enumerate(self.sizes) if count > local_rank]
        cross = (peers.index(host), len(peers))
        return RankTopology(rank, self.size, local_rank, self.sizes[host], *cross, host=host)


@dataclass(frozen=True)
class Bootstrap(RankTopology):
    """A rank's topology, with the endpoint and the key for connecting to its peers.

    Attributes:
        rendezvous: The abstract AF_UNIX name (without the leading NUL) that rank 0 listens on.
            Empty for a single process and for a multi-host job.
        key: The 32-byte job key, from ``protect_key``. Omitted from ``repr``.
        listen_fd: Rank 0's listening socket; None on other ranks.
        launcher: "horarun", "torchrun", "openmpi", "mpich", "pmix", "slurm", "caller" (Ray,
            Spark), "c10d" (a torch.distributed group) or "none".
        store: The address ("ip:port") of the store of a multi-host job; empty on one host.
        interfaces: The interfaces or networks that a rank may listen on. If empty, the kernel
            chooses the route to the store.
        generation: The number of groups that horarun's ranks have formed, including this one.
        hosts: The real host of each rank if the ranks of some host are not consecutive, or else
            empty. The other attributes count each run of consecutive ranks as a host.
    """

    rendezvous: str
    key: memoryview = field(repr=False)
    listen_fd: int | None
    launcher: str
    job_id: str = ""
    store: str = ""
    interfaces: tuple[str, ...] = ()
    generation: int = 1
    hosts: tuple[int, ...] = field(default=(), repr=False)

    @staticmethod
    def from_native(values: tuple[Any, ...]) -> Bootstrap:
        """Converts a bootstrap that the core has returned."""
        topology, name, key, fd, launcher, job_id, store, interfaces, generation, hosts = values
        return Bootstrap(
            *RankTopology(*topology).as_tuple(),
            rendezvous=name,
            key=protect_key(key),
            listen_fd=None if fd < 0 else fd,
            launcher=launcher,
            job_id=job_id,
            store=store,
            interfaces=tuple(interfaces),
            generation=generation,
            hosts=tuple(hosts),
        )

    def rendezvous_args(self) -> tuple[str, bytes, int, str, str, list[str]]:
        """Returns the arguments that follow the topology in ``_core.init``."""
        listen_fd = -1 if self.listen_fd is None else self.listen_fd
        return (
            self.rendezvous,
            bytes(self.key),
            listen_fd,
            self.store,
            self.job_id,
            list(self.interfaces),
        )

    def placement(self) -> tuple[int, ...]:
        """Returns the topology by real hosts, which ``local_rank()`` and the like report."""
        return native.place_rank(self.rank, self.hosts) if self.hosts else self.as_tuple()


def single_rank_bootstrap(launcher: str) -> Bootstrap:
    """Returns the bootstrap of a job with one rank."""
    return Bootstrap(0, 1, 0, 1, 0, 1, "", protect_key(secrets.token_bytes(32)), None, launcher)


def protect_key(key: bytes) -> memoryview:
    """Copies ``key`` to a page that is excluded from core dumps and lives as long as the view.

    The original ``key`` stays in memory until Python reuses that memory.
    """
    page = mmap.mmap(-1, mmap.PAGESIZE, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    page.madvise(mmap.MADV_DONTDUMP)
    page[: len(key)] = key
    return memoryview(page)[: len(key)].toreadonly()
