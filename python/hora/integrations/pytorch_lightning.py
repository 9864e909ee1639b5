"""DDP on hora for scripts that import ``pytorch_lightning``: ``Trainer(strategy="hora")``.

It is there under this name once the module has been imported.
"""

from __future__ import annotations

from lightning_fabric.plugins.environments import TorchElasticEnvironment
from pytorch_lightning.strategies import DDPStrategy, StrategyRegistry

from hora.integrations.lightning_base import LaunchedEnvironment, LaunchedStrategy

__all__ = ["HoraStrategy"]


class _Environment(LaunchedEnvironment, TorchElasticEnvironment):
    pass


class HoraStrategy(LaunchedStrategy, DDPStrategy):
    """``DDPStrategy``, with all its options, over hora.

    It trains on the ranks that horarun or torchrun has started, whatever ``devices`` and
    ``num_nodes`` say. Where nobody has started any, Lightning does, as many as these say.
    """

    launched_environment = _Environment


StrategyRegistry.register("hora", HoraStrategy, description="DDP on hora", override=True)
