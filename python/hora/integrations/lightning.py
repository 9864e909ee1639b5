"""DDP on hora for scripts that import ``lightning.pytorch``: ``Trainer(strategy="hora")``.

Importing this module registers the strategy.
"""

from __future__ import annotations

from lightning.fabric.plugins.environments import TorchElasticEnvironment
from lightning.pytorch.strategies import DDPStrategy, StrategyRegistry

from hora.integrations.lightning_base import LaunchedEnvironment, LaunchedStrategy

__all__ = ["HoraStrategy"]


class _Environment(LaunchedEnvironment, TorchElasticEnvironment):
    pass


class HoraStrategy(LaunchedStrategy, DDPStrategy):
    """``DDPStrategy``, with all its options, over hora.

    It uses the ranks that horarun or torchrun has started, regardless of ``devices`` and
    ``num_nodes``. Without a launcher, Lightning starts as many ranks as those arguments specify.
    """

    launched_environment = _Environment


StrategyRegistry.register("hora", HoraStrategy, description="DDP on hora", override=True)
