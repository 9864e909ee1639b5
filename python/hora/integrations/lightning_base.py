"""Mixins that make Lightning train on the ranks that a launcher has started.

Lightning is published as two packages with separate classes. The modules ``lightning`` and
``pytorch_lightning`` combine these mixins with the classes of each.
"""

from __future__ import annotations

import os
from typing import Any

import torch


def device_of_rank(devices: list[torch.device], local_rank: int) -> torch.device:
    """Returns a rank's item of ``devices``, or a device of their type if they are too few.

    That GPU is the default of ``hvd.device()``, so it is cuda:0 if each rank sees only one.
    """
    if local_rank < len(devices):
        return devices[local_rank]
    kind = devices[0].type
    if kind == "cuda":
        return torch.device(kind, local_rank % torch.cuda.device_count())
    return torch.device(kind) if kind == "cpu" else torch.device(kind, local_rank)


class LaunchedEnvironment:
    """A mixin for ``TorchElasticEnvironment``."""

    def validate_settings(self, num_devices: int, num_nodes: int) -> None:
        """Accepts any ``Trainer`` arguments, because the launcher determines the ranks."""


class LaunchedStrategy:
    """A mixin for ``DDPStrategy``. Without a launcher, Lightning starts the ranks itself."""

    strategy_name = "hora"
    launched_environment: type
    # Provided by Lightning's class.
    parallel_devices: list[torch.device]
    local_rank: int
    global_rank: int
    world_size: int

    def __init__(self, **options: Any) -> None:
        if "RANK" in os.environ and "LOCAL_WORLD_SIZE" in os.environ:  # horarun, torchrun
            options.setdefault("cluster_environment", self.launched_environment())
        options.setdefault("process_group_backend", "hora")
        super().__init__(**options)

    @property
    def root_device(self) -> torch.device:
        """The device of this rank. Works even if ``Trainer`` has fewer devices than local ranks."""
        return device_of_rank(self.parallel_devices, self.local_rank)

    @property
    def distributed_sampler_kwargs(self) -> dict[str, int]:
        """The sampler arguments, based on the launcher's ranks."""
        return {"num_replicas": self.world_size, "rank": self.global_rank}
