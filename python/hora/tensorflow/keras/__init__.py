"""The API of ``hora.keras`` for ``tf.keras``.

It also supports Keras 2, which TensorFlow uses if ``TF_USE_LEGACY_KERAS=1`` is set.
"""

from __future__ import annotations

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
from hora.keras import (
    Adasum,
    Average,
    Compression,
    Compressor,
    DistributedOptimizer,
    Max,
    Min,
    PartialDistributedOptimizer,
    Product,
    Sum,
    allgather,
    allgather_object,
    allreduce,
    barrier,
    broadcast,
    broadcast_global_variables,
    broadcast_object,
    join,
    reducescatter,
)
from hora.tensorflow.keras import callbacks, elastic
from hora.tensorflow.keras.optimizer import load_model

__all__ = [
    "Adasum", "Average", "Compression", "Compressor", "DebugState", "DistributedOptimizer",
    "HoraError", "HorovodInternalError", "HostsUpdatedInterrupt", "Max", "Min", "MismatchError",
    "PartialDistributedOptimizer", "ProcessSet", "Product", "Sum", "UsageError", "add_process_set",
    "allgather", "allgather_object", "allreduce", "barrier", "broadcast",
    "broadcast_global_variables", "broadcast_object", "callbacks", "ccl_built", "cross_rank",
    "cross_size", "cuda_built", "ddl_built", "debug_state", "elastic", "global_process_set",
    "gloo_built", "gloo_enabled", "init", "is_homogeneous", "is_initialized", "join", "load_model",
    "local_rank", "local_size", "metrics", "mpi_built", "mpi_enabled", "mpi_threads_supported",
    "nccl_built", "rank", "reducescatter", "remove_process_set", "rocm_built", "set_log_level",
    "shutdown", "size", "start_timeline", "stop_timeline",
]  # fmt: skip
