"""``DistributedOptimizer`` and the strategy interface."""

from hora._internal.lazy_import import lazy_getattr
from hora.torch.optimizer.distributed_optimizer import DistributedOptimizer

__all__ = ["DistributedOptimizer"]
__getattr__ = lazy_getattr(__name__, {})
