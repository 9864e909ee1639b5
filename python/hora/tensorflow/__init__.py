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
from hora.frameworks.basics import (
    DebugState,
    HoraError,
    HorovodInternalError,
    HostsUpdatedInterrupt,
    MismatchError,
    ProcessSet,
    UsageError,
    add_process_set,
    ccl_built,
    cross_rank,
    cross_size,
    cuda_built,
    ddl_built,
    debug_state,
    global_process_set,
    gloo_built,
    gloo_enabled,
    init,
    is_homogeneous,
    is_initialized,
    local_rank,
    local_size,
    metrics,
    mpi_built,
    mpi_enabled,
    mpi_threads_supported,
    nccl_built,
    rank,
    remove_process_set,
    rocm_built,
    set_log_level,
    shutdown,
    size,
    start_timeline,
    stop_timeline,
)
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
    "Adasum", "Average", "BroadcastGlobalVariablesHook", "Compression", "Compressor", "DebugState",
    "DistributedGradientTape", "DistributedOptimizer", "HoraError", "HorovodInternalError",
    "HostsUpdatedInterrupt", "Max", "Min", "MismatchError", "PartialDistributedGradientTape",
    "ProcessSet", "Product", "Sum", "SyncBatchNormalization", "UsageError", "add_process_set",
    "allgather", "allgather_object", "allreduce", "alltoall", "barrier", "broadcast", "broadcast_",
    "broadcast_global_variables", "broadcast_object", "broadcast_object_fn", "broadcast_variables",
    "ccl_built", "cross_rank", "cross_size", "cuda_built", "ddl_built", "debug_state", "elastic",
    "global_process_set", "gloo_built", "gloo_enabled", "grouped_allgather", "grouped_allreduce",
    "grouped_reducescatter", "init", "is_homogeneous", "is_initialized", "join", "local_rank",
    "local_rank_op", "local_size", "local_size_op", "metrics", "mpi_built", "mpi_enabled",
    "mpi_threads_supported", "nccl_built", "process_set_included_op", "rank", "rank_op",
    "reducescatter", "remove_process_set", "rocm_built", "set_log_level", "shutdown", "size",
    "size_op", "start_timeline", "stop_timeline",
]  # fmt: skip
