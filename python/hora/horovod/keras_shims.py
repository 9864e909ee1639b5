"""The optimizer of ``horovod.keras``, whose positional arguments differ from ``hora.keras``."""

from __future__ import annotations

import functools
from typing import Any

from hora.keras import optimizer

__all__ = ["DistributedOptimizer"]

_SHARED_ARGUMENTS = 8  # from ``optimizer`` to ``op``
_LAST_ARGUMENTS = ("num_groups", "groups")


@functools.wraps(optimizer.DistributedOptimizer)
def DistributedOptimizer(*args: Any, **options: Any) -> Any:
    """Reads the argument after ``op`` as ``num_groups``, not as ``backward_passes_per_step``."""
    last = args[_SHARED_ARGUMENTS:]
    if len(last) <= len(_LAST_ARGUMENTS):  # only hora's signature has more
        args = args[:_SHARED_ARGUMENTS]
        options = dict(zip(_LAST_ARGUMENTS, last, strict=False)) | options
    return optimizer.DistributedOptimizer(*args, **options)
