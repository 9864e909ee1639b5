"""Wraps ``_pre_forward`` and ``join_hook`` of ``DistributedDataParallel``.

Reason: ``--compress`` registers a communication hook. DDP accepts only one, so hora must wait until
the program has had the chance to register its own. A rank without inputs never calls ``forward``.
PyTorch versions: all.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import torch
from torch.nn.parallel.distributed import DistributedDataParallel

from hora.torch_patches.dynamo import never_compile

_Model: Any = DistributedDataParallel


@functools.cache
def patch_ddp_first_use(load_policy: Callable[[], Any]) -> None:
    """Consults the module that ``load_policy`` returns before a model trains or joins, once."""
    pre_forward, join_hook = _Model._pre_forward, _Model.join_hook

    def compress_and_pre_forward(model: Any, /, *inputs: Any, **named: Any) -> Any:
        if torch.is_grad_enabled():
            load_policy().compress_by_default(model)
        return pre_forward(model, *inputs, **named)

    def compress_and_join_hook(model: Any, /, **options: Any) -> Any:
        load_policy().compress_before_join(model, options.get("divide_by_initial_world_size", True))
        return join_hook(model, **options)

    _Model._pre_forward = never_compile(functools.wraps(pre_forward)(compress_and_pre_forward))
    _Model.join_hook = functools.wraps(join_hook)(compress_and_join_hook)
