"""Wraps ``_ddp_init_helper`` and ``join_hook`` of ``DistributedDataParallel``.

Reason: ``--compress`` must identify a model while all ranks construct it, and registers its
communication hook in the first backward pass. A rank without inputs never runs such a pass.
PyTorch versions: all.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

from torch.nn.parallel.distributed import DistributedDataParallel

_Model: Any = DistributedDataParallel


@functools.cache
def patch_ddp_compression(load_policy: Callable[[], Any]) -> None:
    """Passes each new or joining model to the module that ``load_policy`` returns, once."""
    create_reducer = _Model._ddp_init_helper
    join_hook = _Model.join_hook

    def create_reducer_and_plan(self: Any, *args: Any, **kwargs: Any) -> None:
        create_reducer(self, *args, **kwargs)
        # The constructor sets this attribute later, whereas a copy has it from its original.
        load_policy().plan_compression(self, is_copy=hasattr(self, "_comm_hooks"))

    def compress_and_join_hook(self: Any, **kwargs: Any) -> Any:
        load_policy().compress_before_join(self, kwargs.get("divide_by_initial_world_size", True))
        return join_hook(self, **kwargs)

    _Model._ddp_init_helper = functools.wraps(create_reducer)(create_reducer_and_plan)
    _Model.join_hook = functools.wraps(join_hook)(compress_and_join_hook)
