"""The collectives of ``hora.tensorflow``."""

# ruff: noqa: F405 - the star import provides the names

from hora.frameworks.tensorflow.operations import *  # noqa: F403

__all__ = [
    "allgather", "allreduce", "alltoall", "barrier", "broadcast", "broadcast_",
    "broadcast_variables", "grouped_allgather", "grouped_allreduce", "grouped_reducescatter",
    "join", "reducescatter",
]  # fmt: skip
