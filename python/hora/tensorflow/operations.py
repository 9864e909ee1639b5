"""The collectives of ``hora.tensorflow``."""

from hora.frameworks.tensorflow.operations import (
    allgather,
    allreduce,
    alltoall,
    barrier,
    broadcast,
    broadcast_,
    broadcast_variables,
    grouped_allgather,
    grouped_allreduce,
    grouped_reducescatter,
    join,
    reducescatter,
)

__all__ = [
    "allgather", "allreduce", "alltoall", "barrier", "broadcast", "broadcast_",
    "broadcast_variables", "grouped_allgather", "grouped_allreduce", "grouped_reducescatter",
    "join", "reducescatter",
]  # fmt: skip
