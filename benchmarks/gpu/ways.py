"""Operations whose launch latency is measured on one rank.

A single rank normally skips NCCL; ``HORA_NCCL_ALONE=1`` forces the call. The work that NCCL then
does depends on the operation. Except for send and receive, it starts no proxy thread and no
communication kernel, so these measurements do not predict multi-rank latency.
"""

from __future__ import annotations

import os
import statistics
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

__all__ = ["FORCE_NCCL", "OPERATIONS", "Operation", "is_nccl_called", "summary"]

FORCE_NCCL = "HORA_NCCL_ALONE"
NAME = "launch"


@dataclass(frozen=True)
class Operation:
    """An operation to time. ``start(hvd, tensor)`` submits it and returns its handle."""

    name: str
    contains: str
    start: Callable[[Any, Any], Any]


OPERATIONS = (
    Operation(
        "sum in place",
        "negotiation, events, an NCCL call that enqueues nothing",
        lambda hvd, tensor: hvd.allreduce_async_(tensor, name=NAME, op=hvd.Sum),
    ),
    Operation(
        "sum out of place",
        "negotiation, events, output allocation by PyTorch, NCCL's copy to the output",
        lambda hvd, tensor: hvd.allreduce_async(tensor, name=NAME, op=hvd.Sum),
    ),
    Operation(
        "scaled average in place",
        "negotiation, events, hora's scale kernel, NCCL's average kernel",
        lambda hvd, tensor: hvd.allreduce_async_(
            tensor, name=NAME, op=hvd.Average, prescale_factor=-1.0
        ),
    ),
    Operation(
        "alltoall",
        "negotiation, split exchange, output allocation by PyTorch, NCCL's send and receive "
        "with their proxy thread",
        lambda hvd, tensor: hvd.alltoall_async(tensor, name=NAME),
    ),
)


def is_nccl_called(environ: Mapping[str, str] = os.environ) -> bool:
    """Returns whether a single rank calls NCCL."""
    return environ.get(FORCE_NCCL) == "1"


def summary(
    operation: Operation, nbytes: int, submitted_ns: Sequence[int], launched_ns: Sequence[int]
) -> dict[str, Any]:
    """Returns the record for one operation and size: medians and p90 launch latency in µs."""
    return {
        "way": operation.name,
        "contains": operation.contains,
        "bytes": nbytes,
        "submit_us": round(statistics.median(submitted_ns) / 1e3, 2),
        "launch_us": round(statistics.median(launched_ns) / 1e3, 2),
        "launch_p90_us": round(statistics.quantiles(launched_ns, n=10)[-1] / 1e3, 2),
    }
