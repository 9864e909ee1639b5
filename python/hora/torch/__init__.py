"""Horovod's API for PyTorch: ``import hora.torch as hvd``.

Every rank runs the same script. ``init()`` joins the group, collectives combine the tensors of all
ranks, and ``wrap_optimizer`` averages gradients while the backward pass is still running:

    import hora.torch as hvd

    hvd.init()
    hvd.set_seed(0)
    optimizer = hvd.wrap_optimizer(optimizer, model)
    model = hvd.data_parallel(model)

Start it with ``horarun -np 4 python train.py``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from hora import introspection, runtime
from hora._internal.lazy_import import lazy_getattr
from hora.codecs import BF16, FP16, Codec, Int4, Int8, OneBit, TopK
from hora.errors import (
    HoraError,
    HorovodVersionMismatchError,
    HostsUpdatedInterrupt,
    InternalError,
    MismatchError,
    NotInitializedError,
    PeerFailedError,
    ResourceError,
    ShutDownError,
    StallError,
    UsageError,
    WaitTimeoutError,
)
from hora.introspection import (
    ccl_built,
    cuda_built,
    ddl_built,
    debug_state,
    gloo_built,
    gloo_enabled,
    is_homogeneous,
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
from hora.torch.compression import Compression, Compressor
from hora.torch.metrics import DistributedLossReducer, Metric, MetricAverager
from hora.torch.nccl_order import order_launches_of_job
from hora.torch.operations.allreduces import (
    Adasum,
    Average,
    Max,
    Min,
    Product,
    Sum,
    allreduce,
    allreduce_,
    allreduce_async,
    allreduce_async_,
)
from hora.torch.operations.barriers import barrier, join
from hora.torch.operations.broadcasts import (
    broadcast,
    broadcast_,
    broadcast_async,
    broadcast_async_,
)
from hora.torch.operations.devices import device, set_device
from hora.torch.operations.gather_scatter import (
    allgather,
    allgather_async,
    alltoall,
    alltoall_async,
    reducescatter,
    reducescatter_async,
)
from hora.torch.operations.grouped import (
    grouped_allgather,
    grouped_allgather_async,
    grouped_allreduce,
    grouped_allreduce_,
    grouped_allreduce_async,
    grouped_allreduce_async_,
    grouped_reducescatter,
    grouped_reducescatter_async,
)
from hora.torch.operations.handle import Handle, poll, synchronize
from hora.torch.operations.sparse import sparse_allreduce_async
from hora.torch.operations.symmetric_memory import symmetric_empty
from hora.torch.primary import is_primary, load_from_primary, print_rank0, save_on_primary
from hora.torch.seeds import set_seed
from hora.torch_patches.loader_shutdown import patch_loader_shutdown

if TYPE_CHECKING:
    from hora.data import (
        AsyncDataLoaderMixin,
        BaseDataLoader,
        DistributedDataLoader,
        DistributedSampler,
    )
    from hora.torch import elastic
    from hora.torch.algorithms.gossip import Gossip
    from hora.torch.algorithms.local_sgd import LocalSGD
    from hora.torch.algorithms.parameter_server import ParameterServer
    from hora.torch.algorithms.power_sgd import PowerSGD
    from hora.torch.algorithms.sharded.sharded_update import ShardedUpdate
    from hora.torch.divided.interface import data_parallel
    from hora.torch.divided.leaves import Samples
    from hora.torch.divided.totals import batch_mean, batch_sum
    from hora.torch.loader.wrapped_loader import WrappedLoader, wrap_loader
    from hora.torch.objects import allgather_object, broadcast_object, metric_average
    from hora.torch.optimizer.distributed_optimizer import DistributedOptimizer
    from hora.torch.optimizer.learning_rate import scale_lr, warmup
    from hora.torch.optimizer.strategy import AllReduce, Strategy, StrategyReducer
    from hora.torch.parallel_loading.interface import parallel_loader
    from hora.torch.state import broadcast_optimizer_state, broadcast_parameters
    from hora.torch.sync_batch_norm import SyncBatchNorm, convert_sync_batchnorm
    from hora.torch.wrap import wrap_optimizer

# Rebinds the name to the function; the imports above bound it to the module hora.torch.metrics.
metrics = introspection.metrics

# Horovod's name for the base of all errors.
HorovodInternalError = HoraError

__all__ = [
    "BF16",
    "FP16",
    "Adasum",
    "AllReduce",
    "AsyncDataLoaderMixin",
    "Average",
    "BaseDataLoader",
    "Codec",
    "Compression",
    "Compressor",
    "DistributedDataLoader",
    "DistributedLossReducer",
    "DistributedOptimizer",
    "DistributedSampler",
    "Gossip",
    "Handle",
    "HoraError",
    "HorovodInternalError",
    "HorovodVersionMismatchError",
    "HostsUpdatedInterrupt",
    "Int4",
    "Int8",
    "InternalError",
    "LocalSGD",
    "Max",
    "Metric",
    "MetricAverager",
    "Min",
    "MismatchError",
    "NotInitializedError",
    "OneBit",
    "ParameterServer",
    "PeerFailedError",
    "PowerSGD",
    "ProcessSet",
    "Product",
    "ResourceError",
    "Samples",
    "ShardedUpdate",
    "ShutDownError",
    "StallError",
    "Strategy",
    "StrategyReducer",
    "Sum",
    "SyncBatchNorm",
    "TopK",
    "UsageError",
    "WaitTimeoutError",
    "WrappedLoader",
    "add_process_set",
    "allgather",
    "allgather_async",
    "allgather_object",
    "allreduce",
    "allreduce_",
    "allreduce_async",
    "allreduce_async_",
    "alltoall",
    "alltoall_async",
    "barrier",
    "batch_mean",
    "batch_sum",
    "broadcast",
    "broadcast_",
    "broadcast_async",
    "broadcast_async_",
    "broadcast_object",
    "broadcast_optimizer_state",
    "broadcast_parameters",
    "ccl_built",
    "convert_sync_batchnorm",
    "cross_rank",
    "cross_size",
    "cuda_built",
    "data_parallel",
    "ddl_built",
    "debug_state",
    "device",
    "elastic",
    "global_process_set",
    "gloo_built",
    "gloo_enabled",
    "grouped_allgather",
    "grouped_allgather_async",
    "grouped_allreduce",
    "grouped_allreduce_",
    "grouped_allreduce_async",
    "grouped_allreduce_async_",
    "grouped_reducescatter",
    "grouped_reducescatter_async",
    "init",
    "is_homogeneous",
    "is_initialized",
    "is_primary",
    "join",
    "load_from_primary",
    "local_rank",
    "local_size",
    "metric_average",
    "metrics",
    "mpi_built",
    "mpi_enabled",
    "mpi_threads_supported",
    "nccl_built",
    "parallel_loader",
    "poll",
    "print_rank0",
    "rank",
    "reducescatter",
    "reducescatter_async",
    "remove_process_set",
    "rocm_built",
    "save_on_primary",
    "scale_lr",
    "set_device",
    "set_log_level",
    "set_seed",
    "shutdown",
    "size",
    "sparse_allreduce_async",
    "start_timeline",
    "stop_timeline",
    "symmetric_empty",
    "synchronize",
    "warmup",
    "wrap_loader",
    "wrap_optimizer",
]


# Imported on first use, so that data loader workers do not load the training code.
_MODULES = {
    "hora.data": (
        "AsyncDataLoaderMixin",
        "BaseDataLoader",
        "DistributedDataLoader",
        "DistributedSampler",
    ),
    "hora.torch.algorithms.gossip": ("Gossip",),
    "hora.torch.algorithms.local_sgd": ("LocalSGD",),
    "hora.torch.algorithms.parameter_server": ("ParameterServer",),
    "hora.torch.algorithms.power_sgd": ("PowerSGD",),
    "hora.torch.algorithms.sharded.sharded_update": ("ShardedUpdate",),
    "hora.torch.divided.interface": ("data_parallel",),
    "hora.torch.divided.leaves": ("Samples",),
    "hora.torch.divided.totals": ("batch_mean", "batch_sum"),
    "hora.torch.loader.wrapped_loader": ("WrappedLoader", "wrap_loader"),
    "hora.torch.objects": ("allgather_object", "broadcast_object", "metric_average"),
    "hora.torch.optimizer.distributed_optimizer": ("DistributedOptimizer",),
    "hora.torch.optimizer.learning_rate": ("scale_lr", "warmup"),
    "hora.torch.optimizer.strategy": ("AllReduce", "Strategy", "StrategyReducer"),
    "hora.torch.parallel_loading.interface": ("parallel_loader",),
    "hora.torch.state": ("broadcast_optimizer_state", "broadcast_parameters"),
    "hora.torch.sync_batch_norm": ("SyncBatchNorm", "convert_sync_batchnorm"),
    "hora.torch.wrap": ("wrap_optimizer",),
}

runtime.add_init_hook(order_launches_of_job)
patch_loader_shutdown()  # PyTorch may not have loaded hora's entry point

if not TYPE_CHECKING:  # type checkers must still report unknown names
    __getattr__ = lazy_getattr(__name__, _MODULES)


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
