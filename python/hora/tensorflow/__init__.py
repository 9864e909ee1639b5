"""Horovod's API for TensorFlow: ``import hora.tensorflow as hvd``.

    hvd.init()
    …
    tape = hvd.DistributedGradientTape(tape)
    gradients = tape.gradient(loss, model.trainable_variables)

For ``model.fit``, use ``hora.tensorflow.keras``.
"""

from __future__ import annotations

from hora.compression import Compression, Compressor
from hora.core.ops import Adasum, Average, Max, Min, Product, Sum
from hora.frameworks import basics
from hora.frameworks.basics import *  # noqa: F403
from hora.tensorflow import elastic
from hora.tensorflow.objects import allgather_object, broadcast_object, broadcast_object_fn
from hora.tensorflow.operations import (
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
from hora.tensorflow.optimizer import DistributedOptimizer
from hora.tensorflow.sessions import BroadcastGlobalVariablesHook, broadcast_global_variables
from hora.tensorflow.sync_batch_norm import SyncBatchNormalization
from hora.tensorflow.tape import DistributedGradientTape, PartialDistributedGradientTape
from hora.tensorflow.topology import (
    local_rank_op,
    local_size_op,
    process_set_included_op,
    rank_op,
    size_op,
)

__all__ = [
    "Adasum", "Average", "BroadcastGlobalVariablesHook", "Compression", "Compressor",
    "DistributedGradientTape", "DistributedOptimizer", "Max", "Min",
    "PartialDistributedGradientTape", "Product", "Sum", "SyncBatchNormalization", "allgather",
    "allgather_object", "allreduce", "alltoall", "barrier", "broadcast", "broadcast_",
    "broadcast_global_variables", "broadcast_object", "broadcast_object_fn", "broadcast_variables",
    "elastic", "grouped_allgather", "grouped_allreduce", "grouped_reducescatter", "join",
    "local_rank_op", "local_size_op", "process_set_included_op", "rank_op", "reducescatter",
    "size_op",
]  # fmt: skip
__all__ += basics.__all__
