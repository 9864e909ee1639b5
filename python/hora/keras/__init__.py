"""Data-parallel ``model.fit`` for Keras 3 on TensorFlow, JAX or PyTorch.

import hora.keras as hvd

hvd.init()
model.compile(optimizer=hvd.DistributedOptimizer(keras.optimizers.Adam()), loss=…)
model.fit(…, callbacks=[hvd.callbacks.BroadcastGlobalVariablesCallback(0)])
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
from hora.frameworks.objects import allgather_object, broadcast_object
from hora.keras import callbacks, elastic
from hora.keras.operations import (
    allgather,
    allreduce,
    barrier,
    broadcast,
    broadcast_global_variables,
    join,
    reducescatter,
)
from hora.keras.optimizer import DistributedOptimizer, PartialDistributedOptimizer, load_model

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
