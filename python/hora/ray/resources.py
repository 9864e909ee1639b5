"""Waiting for Ray to schedule actors, with a warning if resources are short."""

from __future__ import annotations

import logging
from collections.abc import Callable

import ray

from hora.errors import WaitTimeoutError
from hora.ray.job_spec import ActorSpec

_WARNING_DELAY_S = 5.0
logger = logging.getLogger("hora.ray")


def wait_for_resources(wait: Callable[[float | None], bool], ranks: int, spec: ActorSpec) -> None:
    """Blocks until ``wait(timeout)`` returns True. After 5 s, logs the required resources.

    Raises WaitTimeoutError after ``spec.timeout_s``.
    """
    delay_s = min(_WARNING_DELAY_S, spec.timeout_s or _WARNING_DELAY_S)
    if wait(delay_s):
        return
    total = ray.cluster_resources()
    free = ray.available_resources()
    needs = ", ".join(
        f"{ranks * amount:g} {name} (the cluster has {total.get(name, 0):g}, "
        f"{free.get(name, 0):g} free)"
        for name, amount in spec.resources.items()
        if amount
    )
    shortage = f"{ranks} ranks need {needs}; strategy={spec.strategy!r}"
    logger.warning("waiting for resources: %s", shortage)
    if not wait(spec.timeout_s - delay_s if spec.timeout_s else None):
        raise WaitTimeoutError(
            f"Ray did not schedule the actors in {spec.timeout_s:g} s: {shortage}"
        )
