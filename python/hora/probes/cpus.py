"""The CPU topology of this host, as Linux reports it in sysfs."""

from __future__ import annotations

import os
from collections.abc import Collection
from pathlib import Path

Core = tuple[int, ...]  # the CPUs (hardware threads) of one physical core
Node = list[Core]  # the cores of one NUMA node
Socket = list[Node]

_SYSFS = Path("/sys/devices/system")


def cpu_sockets(
    allowed: Collection[int] | None = None, sysfs: Path = _SYSFS, split_nodes: bool = True
) -> list[Socket]:
    """Returns the ``allowed`` CPUs, grouped by socket, NUMA node and physical core.

    The default is this process's affinity mask. Nodes without such a CPU are left out. A node that
    spans several sockets is divided among them if ``split_nodes``, and otherwise counts for the
    first. If sysfs is not readable, all CPUs are on one node and each CPU is a core.
    """
    cpus = set(os.sched_getaffinity(0) if allowed is None else allowed)
    node_of = {
        cpu: node
        for node in _read_ranges(sysfs / "node/online")
        for cpu in _read_ranges(sysfs / f"node/node{node}/cpulist")
    }
    sockets: dict[int, dict[int, dict[int, Core]]] = {}
    first_socket_of: dict[int, int] = {}
    for cpu in sorted(cpus, key=lambda cpu: (node_of.get(cpu, 0), cpu)):
        topology = sysfs / f"cpu/cpu{cpu}/topology"
        node = node_of.get(cpu, 0)
        socket = min(_read_ranges(topology / "physical_package_id"), default=0)
        if not split_nodes:
            socket = first_socket_of.setdefault(node, socket)
        first = min(_read_ranges(topology / "thread_siblings_list"), default=cpu)
        cores = sockets.setdefault(socket, {}).setdefault(node, {})
        cores[first] = (*cores.get(first, ()), cpu)
    return [[list(cores.values()) for cores in nodes.values()] for nodes in sockets.values()]


def _read_ranges(path: Path) -> list[int]:
    """Reads a list such as "0-3,8". Returns an empty list if the file is missing or empty."""
    try:
        ranges = [part.split("-") for part in path.read_text().strip().split(",")]
        return [number for ends in ranges for number in range(int(ends[0]), int(ends[-1]) + 1)]
    except (OSError, ValueError):
        return []
