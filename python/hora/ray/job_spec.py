"""The options of a Ray job, as the executors pass them to the groups of actors."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

from hora.launch.ranks.hash_seed import VARIABLE as HASH_SEED


@dataclass
class Settings:
    """The result of ``create_settings``, whose documentation explains the fields."""

    timeout_s: float = 30
    placement_group_timeout_s: float = 100
    nics: str | Iterable[str] | None = None
    verbose: int = 1
    min_num_proc: int = 1
    max_num_proc: int | None = None
    reset_limit: int | None = None
    elastic_timeout: float = 600
    discovery: Any = None


@dataclass(frozen=True)
class ActorSpec:
    """The resources and the environment of each actor."""

    cpus: float
    gpus: float
    strategy: str = "PACK"
    sees_node_gpus: bool = False  # as in Horovod, so that the local rank is a device index
    timeout_s: float | None = None  # for scheduling
    env: dict[str, str] = field(default_factory=dict)

    @property
    def resources(self) -> dict[str, float]:
        """The resources of one actor, by Ray's names."""
        return {"CPU": self.cpus, "GPU": self.gpus}

    @property
    def runtime_env(self) -> dict[str, dict[str, str]]:
        """The part of ``env`` that Ray must set before it starts the actor's interpreter."""
        return {"env_vars": {HASH_SEED: self.env[HASH_SEED]}}
