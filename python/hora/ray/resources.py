"""Waits until Ray has room for actors, and says for what when that takes long."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from typing import Any

import ray

__all__ = ["wait_for_resources"]

_SILENT_S = 5.0
_logger = logging.getLogger("hora.ray")


def wait_for_resources(
    coming: Sequence[Any], count: int, of_each: Mapping[str, float], ranks: int, strategy: str
) -> None:
    """Blocks until ``count`` of those that come are there: room for so many ranks."""
    if len(ray.wait(list(coming), num_returns=count, timeout=_SILENT_S)[0]) == count:
        return
    has, free = ray.cluster_resources(), ray.available_resources()
    needs = ", ".join(
        f"{ranks * amount:g} {name} (the cluster has {has.get(name, 0):g}, "
        f"{free.get(name, 0):g} free)"
        for name, amount in of_each.items() if amount
    )  # fmt: skip
    _logger.warning("waiting for room: %d ranks need %s; strategy=%r", ranks, needs, strategy)
    ray.wait(list(coming), num_returns=count)
