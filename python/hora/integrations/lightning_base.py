"""What Lightning's classes lack to train on ranks that a launcher has started and counted.

Lightning has two names, each with classes of its own. The module beside this one that is named as
the user's import puts these before them.
"""

from __future__ import annotations

import os
from typing import Any

import torch

__all__ = ["LaunchedEnvironment", "LaunchedStrategy"]


class LaunchedEnvironment:
    """Of a ``TorchElasticEnvironment``."""

    def validate_settings(self, num_devices: int, num_nodes: int) -> None:
        """Whatever ``Trainer`` was told, the launcher knows better."""


class LaunchedStrategy:
    """Of a ``DDPStrategy``. Without a launcher Lightning starts the ranks, and counts them."""

    strategy_name = "hora"
    launched_environment: type
    # Lightning's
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
        """One a rank, also where ``Trainer`` was told of fewer, as it is by default on CPUs."""
        if self.local_rank < len(self.parallel_devices):
            return self.parallel_devices[self.local_rank]
        kind = self.parallel_devices[0].type
        return torch.device(kind) if kind == "cpu" else torch.device(kind, self.local_rank)

    @property
    def distributed_sampler_kwargs(self) -> dict[str, int]:
        """Each rank has its share of the samples."""
        return {"num_replicas": self.world_size, "rank": self.global_rank}
