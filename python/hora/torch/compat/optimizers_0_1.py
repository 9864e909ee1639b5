"""The optimizer classes of release 0.1, one per strategy, for old scripts and pickles."""

from __future__ import annotations

from hora.torch.optimizer.adasum import Adasum
from hora.torch.optimizer.distributed_optimizer import DistributedOptimizer
from hora.torch.optimizer.in_backward import InBackward
from hora.torch.optimizer.strategy import Strategy


class _MatchesByStrategy(type):
    """Makes ``isinstance`` accept every optimizer that uses the class's strategy."""

    _strategy_type: type[Strategy]

    def __instancecheck__(cls, instance: object) -> bool:
        if not isinstance(instance, DistributedOptimizer):
            return False
        return isinstance(instance._strategy_spec, cls._strategy_type)


class _FixedStrategyOptimizer(DistributedOptimizer, metaclass=_MatchesByStrategy):
    _strategy_type = Strategy

    def _select_strategy(
        self, op: int, step_in_backward: bool = False, algorithm: Strategy | None = None
    ) -> Strategy:
        return self._strategy_type()


class AdasumOptimizer(_FixedStrategyOptimizer):
    """Equivalent to ``DistributedOptimizer(..., op=Adasum)``."""

    _strategy_type = Adasum


class InBackwardOptimizer(_FixedStrategyOptimizer):
    """Equivalent to ``DistributedOptimizer(..., step_in_backward=True)``."""

    _strategy_type = InBackward
