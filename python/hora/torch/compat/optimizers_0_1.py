"""Optimizers whose class tells their strategy: names of release 0.1, and what it has pickled."""

from __future__ import annotations

from hora.torch.optimizer.adasum import Adasum
from hora.torch.optimizer.distributed_optimizer import DistributedOptimizer
from hora.torch.optimizer.in_backward import InBackward
from hora.torch.optimizer.strategy import Strategy

__all__ = ["AdasumOptimizer", "InBackwardOptimizer"]


class _ByStrategy(type):
    """Takes every optimizer with the strategy of a class for an instance of it."""

    _only: type[Strategy]

    def __instancecheck__(cls, instance: object) -> bool:
        if not isinstance(instance, DistributedOptimizer):
            return False
        return isinstance(instance._chosen, cls._only)


class _OfOneStrategy(DistributedOptimizer, metaclass=_ByStrategy):
    _only = Strategy

    def _chosen_strategy(
        self, op: int, step_in_backward: bool = False, algorithm: Strategy | None = None
    ) -> Strategy:
        return self._only()


class AdasumOptimizer(_OfOneStrategy):
    """``DistributedOptimizer(..., op=Adasum)`` is one."""

    _only = Adasum


class InBackwardOptimizer(_OfOneStrategy):
    """``DistributedOptimizer(..., step_in_backward=True)`` is one."""

    _only = InBackward
