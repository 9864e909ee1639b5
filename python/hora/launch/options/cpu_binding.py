"""``--bind-to``: assignment of CPUs to the ranks of a host.

Both modes spread the ranks over the sockets, then over the NUMA nodes of each socket, and keep
consecutive ranks together. With "numa", the ranks of a node share its cores. With "core", they
divide the cores among themselves. Only the CPUs in the launcher's own affinity mask are assigned.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from typing import TypeVar

from hora._internal.message_text import ranges_text
from hora.config.env_vars import checked_value, get_value
from hora.errors import UsageError
from hora.probes.cgroup import core_limit
from hora.probes.cpus import Core, Socket, cpu_sockets

VARIABLE = "HORA_BIND_TO"

_Item = TypeVar("_Item")


def rank_cpus(environ: Mapping[str, str], local_size: int) -> Sequence[set[int] | None]:
    """Returns the CPUs of each rank of this host, or None for a rank that is not bound.

    Raises UsageError if the mode is invalid or the host has too few CPUs.
    """
    mode = checked_value(VARIABLE, environ)
    if mode == "none":
        return [None] * local_size
    return assign_cpus(mode, _sockets_for(local_size), local_size)


def default_threads(environ: Mapping[str, str], local_size: int) -> int:
    """Returns the default of OMP_NUM_THREADS: a rank's physical cores, within the CPU quota."""
    if get_value(VARIABLE, environ) == "none":
        threads = sum(map(len, map(_cores, cpu_sockets()))) // local_size
    else:
        threads = threads_per_rank(_sockets_for(local_size), local_size)
    # core_limit loads the engine, which takes milliseconds.
    if threads > 1 and (quota := core_limit()) is not None:
        threads = min(threads, int(quota / local_size))
    return max(1, threads)


def assign_cpus(mode: str, sockets: Sequence[Socket], local_size: int) -> list[set[int]]:
    """Returns each rank's CPUs for "numa" or "core". Raises UsageError if there are too few."""
    if mode == "numa":
        return [_cpus(cores) for cores, ranks in _spread(sockets, local_size) for _ in range(ranks)]
    all_cores = [core for socket in sockets for core in _cores(socket)]
    if local_size > len(allowed := _cpus(all_cores)):
        raise UsageError(
            f"--bind-to core: {local_size} ranks on {os.uname().nodename} need a CPU each, but "
            f"horarun may use only {len(allowed)} there ({ranges_text(allowed)}). Start fewer "
            "ranks, allow more CPUs, or use --bind-to numa, which lets ranks share cores"
        )
    if local_size > len(all_cores):  # assign hardware threads
        sockets = [[[(cpu,) for core in node for cpu in core] for node in each] for each in sockets]
    groups = _spread(sockets, local_size)
    return [_cpus(part) for cores, ranks in groups for part in _split(cores, ranks)]


def threads_per_rank(sockets: Sequence[Socket], local_size: int) -> int:
    """Returns the physical cores of the bound rank that has the fewest, and at least 1.

    All ranks get this number, because PyTorch's sums depend on the number of threads.
    """
    return max(1, min(len(cores) // ranks for cores, ranks in _spread(sockets, local_size)))


def _sockets_for(local_size: int) -> list[Socket]:
    """Returns this host's sockets. Divides a node among sockets only if that wastes no cores.

    Many virtual machines have one node, and present every CPU as a socket.
    """
    sockets = cpu_sockets()
    return sockets if local_size % len(sockets) == 0 else cpu_sockets(split_nodes=False)


def _spread(sockets: Sequence[Socket], local_size: int) -> list[tuple[list[Core], int]]:
    """Returns disjoint groups of cores, each within a socket, with the number of their ranks."""
    groups = []
    for socket, ranks in _apportion(sockets, [len(_cores(each)) for each in sockets], local_size):
        # With fewer ranks than nodes, a rank gets several, so that it can use the whole socket.
        nodes = [_cores(part) for part in _split(socket, min(ranks, len(socket)))]
        groups += _apportion(nodes, [len(node) for node in nodes], ranks)
    return groups


def _apportion(items: Sequence[_Item], cores: Sequence[int], ranks: int) -> list[tuple[_Item, int]]:
    """Puts each rank where it gets the most cores. Returns the used items with their ranks."""
    counts = [0] * len(items)
    for _ in range(ranks):
        counts[max(range(len(items)), key=lambda i: cores[i] / (counts[i] + 1))] += 1
    return [(item, count) for item, count in zip(items, counts, strict=True) if count]


def _cores(nodes: Sequence[list[Core]]) -> list[Core]:
    return [core for node in nodes for core in node]


def _split(items: Sequence[_Item], parts: int) -> list[Sequence[_Item]]:
    """Splits ``items`` into consecutive parts whose lengths differ by at most 1."""
    return [items[len(items) * i // parts : len(items) * (i + 1) // parts] for i in range(parts)]


def _cpus(cores: Sequence[Core]) -> set[int]:
    return {cpu for core in cores for cpu in core}
