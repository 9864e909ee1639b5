"""The strategies for scripts that import ``lightning.pytorch``.

Importing this module registers ``Trainer(strategy="hora")``, which is DDP on hora, and
``Trainer(strategy="hora_data_parallel")``, for a module that uses ``data_parallel``.
"""

from __future__ import annotations

from lightning.fabric.plugins.environments import TorchElasticEnvironment
from lightning.fabric.utilities.seed import pl_worker_init_function
from lightning.pytorch.strategies import DDPStrategy, ParallelStrategy, StrategyRegistry

from hora.integrations.lightning_base import LaunchedEnvironment, LaunchedStrategy
from hora.integrations.lightning_data_parallel import NAME, DataParallelStrategy

__all__ = ["HoraDataParallelStrategy", "HoraStrategy"]


class _Environment(LaunchedEnvironment, TorchElasticEnvironment):
    pass


class HoraStrategy(LaunchedStrategy, DDPStrategy):
    """``DDPStrategy``, with all its options, over hora.

    It uses the ranks that horarun or torchrun has started, regardless of ``devices`` and
    ``num_nodes``. Without a launcher, Lightning starts as many ranks as those arguments specify.
    """

    launched_environment = _Environment


class HoraDataParallelStrategy(DataParallelStrategy, ParallelStrategy):
    """The strategy for a ``LightningModule`` that divides its calls with ``data_parallel``.

    It gives the weights, logged numbers and files of one process. It uses the ranks of the
    launcher, calls ``init`` and wraps the optimizers. Every rank loads whole batches, so
    ``trainer.world_size`` is 1. Only rank 0 writes checkpoints, logs and predictions.
    """

    _package = "lightning.pytorch"
    _seed_worker = staticmethod(pl_worker_init_function)


StrategyRegistry.register("hora", HoraStrategy, description="DDP on hora", override=True)
StrategyRegistry.register(
    NAME, HoraDataParallelStrategy, description="hora's data_parallel", override=True
)
