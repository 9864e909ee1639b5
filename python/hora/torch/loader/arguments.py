"""The checks of the arguments of ``wrap_loader``."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from torch.utils.data import DataLoader, IterableDataset

from hora.core.ops import ReduceOp
from hora.data import DistributedDataLoader, DistributedSampler
from hora.errors import UsageError
from hora.torch.loader.generators import samplers_of
from hora.torch.optimizer.distributed_optimizer import DistributedOptimizer

# The attributes in which the samplers of PyTorch, Accelerate and others keep the number of shards.
_SHARD_COUNTS = "num_replicas", "num_processes", "world_size"


def check_loader(loader: Any) -> None:
    """Raises ``UsageError`` with the remedy unless hora can divide the loader's batches."""
    kind = type(loader)
    if not isinstance(loader, DataLoader):
        raise UsageError(
            f"wrap_loader(loader, optimizer): loader is a {kind.__name__}, not a DataLoader. Pass "
            "the torch.utils.data.DataLoader itself, and put any wrapper around the result"
        )
    if isinstance(loader, DistributedDataLoader):
        raise UsageError(
            "wrap_loader: a DistributedDataLoader already gives each rank its own samples. Use it "
            "without wrap_loader, or pass a DataLoader with the batch size of all ranks together"
        )
    if isinstance(loader.dataset, IterableDataset):
        raise UsageError(
            f"wrap_loader: {type(loader.dataset).__name__} is an IterableDataset, which has no "
            "indices to divide. Use hvd.data_parallel instead, use a dataset with __getitem__, or "
            'let each rank read its own part; see "Sharded streams and unequal data" in the manual'
        )
    for name in ("__iter__", "_get_iterator", "_index_sampler"):
        if getattr(kind, name) is not getattr(DataLoader, name):
            raise UsageError(
                f"wrap_loader: {kind.__name__} has its own {name}, which hora cannot divide. Pass "
                "a plain DataLoader, or keep this loader without wrap_loader and give it a "
                "hvd.DistributedSampler"
            )
    for sampler in filter(is_sharding, samplers_of(loader)):
        raise UsageError(
            f"wrap_loader: the loader's {type(sampler).__name__} already gives each rank its own "
            "samples, so only those of rank 0 would be used. Remove that sampler and pass the "
            "batch size of all ranks together, or keep the loader without wrap_loader"
        )


def is_sharding(sampler: object) -> bool:
    """Returns whether a sampler gives each rank its own samples."""
    if isinstance(sampler, DistributedSampler):  # also with one rank, because the job may grow
        return True
    counts = (getattr(sampler, name, None) for name in _SHARD_COUNTS)
    return any(isinstance(count, int) and count > 1 for count in counts)


def checked_optimizers(optimizers: Sequence[object]) -> list[DistributedOptimizer]:
    """Returns the optimizers, or raises ``UsageError`` unless they can weight the ranks' parts."""
    checked = []
    for optimizer in optimizers:
        if not isinstance(optimizer, DistributedOptimizer):
            raise UsageError(
                f"wrap_loader(loader, optimizer): optimizer is a {type(optimizer).__name__}, which "
                "does not average the gradients. Pass the result of hvd.wrap_optimizer, and "
                "several optimizers as separate arguments"
            )
        if optimizer.op != ReduceOp.AVERAGE:
            raise UsageError(
                f"wrap_loader: an optimizer with op={ReduceOp(optimizer.op).name.title()} cannot "
                "weight the ranks' parts of a batch. Use op=Average"
            )
        checked.append(optimizer)
    if len({optimizer.process_set.process_set_id for optimizer in checked}) > 1:
        raise UsageError(
            "wrap_loader: the optimizers train on different process sets, but a loader divides its "
            "batches among one. Wrap one loader for each process set"
        )
    return checked
