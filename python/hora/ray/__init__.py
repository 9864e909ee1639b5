"""Runs a function on ranks that are Ray actors: ``hora.ray.run(train, num_proc=4)``.

With Ray Train, use hora as a ``torch.distributed`` backend: ``TorchConfig(backend="hora")``.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from hora.ray import ray_logger
from hora.ray.executor import ElasticRayExecutor, RayExecutor

__all__ = ["ElasticRayExecutor", "RayExecutor", "ray_logger", "run"]


def run(
    fn: Callable[..., Any],
    args: Sequence[Any] = (),
    kwargs: Mapping[str, Any] | None = None,
    num_proc: int = 1,
    **options: Any,
) -> list[Any]:
    """Calls the function once on each of ``num_proc`` ranks; options are ``RayExecutor``'s."""
    with RayExecutor(num_proc, **options) as executor:
        return executor.run(fn, args, kwargs)
