"""``DistributedOptimizer`` and the strategy interface."""

from hora._internal.lazy_import import on_demand
from hora.torch.optimizer.distributed_optimizer import DistributedOptimizer

__all__ = ["DistributedOptimizer"]
__getattr__ = on_demand(__name__, {})
