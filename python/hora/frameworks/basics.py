"""The framework-independent names that the TensorFlow and Keras modules export."""

from __future__ import annotations

from hora.errors import HoraError, HostsUpdatedInterrupt, MismatchError, UsageError
from hora.introspection import (
    DebugState,
    ccl_built,
    cuda_built,
    ddl_built,
    debug_state,
    gloo_built,
    gloo_enabled,
    is_homogeneous,
    metrics,
    mpi_built,
    mpi_enabled,
    mpi_threads_supported,
    nccl_built,
    rocm_built,
    set_log_level,
    start_timeline,
    stop_timeline,
)
from hora.process_sets import ProcessSet, add_process_set, global_process_set, remove_process_set
from hora.runtime import (
    cross_rank,
    cross_size,
    init,
    is_initialized,
    local_rank,
    local_size,
    rank,
    shutdown,
    size,
)

HorovodInternalError = HoraError

__all__ = [
    "DebugState", "HoraError", "HorovodInternalError", "HostsUpdatedInterrupt", "MismatchError",
    "ProcessSet", "UsageError", "add_process_set", "ccl_built", "cross_rank", "cross_size",
    "cuda_built", "ddl_built", "debug_state", "global_process_set", "gloo_built", "gloo_enabled",
    "init", "is_homogeneous", "is_initialized", "local_rank", "local_size", "metrics", "mpi_built",
    "mpi_enabled", "mpi_threads_supported", "nccl_built", "rank", "remove_process_set",
    "rocm_built", "set_log_level", "shutdown", "size", "start_timeline", "stop_timeline",
]  # fmt: skip
