"""Checks that all ranks launch their NCCL operations in one order.

NCCL's user guide ("Using multiple NCCL communicators concurrently") requires this, because a kernel
that waits for its peers can keep later kernels on the same device from starting.
"""

from __future__ import annotations

import graphlib
import itertools
from pathlib import Path


def find_violation(directory: Path) -> str | None:
    """Returns a report of operations whose launch orders form a cycle, or None.

    Each process logs one line per launch and device, with the operations of that launch.
    """
    order: graphlib.TopologicalSorter[str] = graphlib.TopologicalSorter()
    reasons: dict[tuple[str, str], str] = {}
    for log in directory.glob("launches.*"):
        launches = [line.split("\t") for line in log.read_text().splitlines()]
        for (process, first, earlier), (_, second, later) in itertools.pairwise(launches):
            for edge in itertools.product(earlier.split(), later.split()):
                order.add(edge[1], edge[0])
                reasons[edge] = (
                    f"{process} launches {first} [{edge[0]}] before {second} [{edge[1]}]"
                )
    try:
        order.prepare()
    except graphlib.CycleError as error:
        return "launch order: " + "; ".join(reasons[e] for e in itertools.pairwise(error.args[1]))
    return None
