"""Patches three functions that the constructor of ``DistributedDataParallel`` calls.

Reason: in an elastic job, a replacement rank constructs its model while the other ranks train. It
must skip the constructor's collectives and arrive at the same bucket layout.
PyTorch versions: all.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from typing import Any

from torch.nn.parallel import distributed

_ddp: Any = distributed


def patch_ddp_constructor(wrap: Callable[[Any], Any], init_reducer: Callable[..., None]) -> None:
    """Applies ``wrap`` to the constructor's collectives, and replaces its creation of a reducer."""
    _ddp._verify_param_shape_across_processes = wrap(_ddp._verify_param_shape_across_processes)
    _ddp._sync_module_states = wrap(_ddp._sync_module_states)
    original = _ddp.DistributedDataParallel._ddp_init_helper

    @functools.wraps(original)
    def init_helper(*args: Any, **kwargs: Any) -> None:
        init_reducer(*inspect.signature(original).bind(*args, **kwargs).args)

    _ddp.DistributedDataParallel._ddp_init_helper = init_helper
