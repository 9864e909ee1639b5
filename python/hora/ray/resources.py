"""Waiting for Ray to schedule actors, with a warning if resources are short."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from typing import Any

import ray

_WARNING_DELAY_S = 5.0
_logger = logging.getLogger("hora.ray")


def wait_for_resources(
    refs: Sequence[Any], count: int, per_rank: Mapping[str, float], ranks: int, strategy: str
) -> None:
    """Blocks until ``count`` of ``refs`` are ready. After 5 s, logs the required resources."""
    if len(ray.wait(list(refs), num_returns=count, timeout=_WARNING_DELAY_S)[0]) == count:
        return
    total, free = ray.cluster_resources(), ray.available_resources()
    needs = ", ".join(
        f"{ranks * amount:g} {name} (the cluster has {total.get(name, 0):g}, "
        f"{free.get(name, 0):g} free)"
        for name, amount in per_rank.items() if amount
    )  # fmt: skip
    _logger.warning("waiting for resources: %d ranks need %s; strategy=%r", ranks, needs, strategy)
    ray.wait(list(refs), num_returns=count)
