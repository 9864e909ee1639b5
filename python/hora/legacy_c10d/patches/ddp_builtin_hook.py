"""Wraps ``DistributedDataParallel._register_builtin_comm_hook``, to run the FP16 hook in Python.

Reason: the C++ hook needs a future of the C++ type ``TensorList``, which Python cannot create.
PyTorch versions: up to 2.15.
"""

from __future__ import annotations

import functools
import importlib
from typing import Any

import torch.distributed as dist
from torch._C._distributed_c10d import BuiltinCommHookType
from torch.nn.parallel import DistributedDataParallel

from hora.legacy_c10d.patches.group_methods import router_of


@functools.cache
def patch_builtin_hook() -> None:
    """Makes a model whose group is implemented in Python use the equivalent Python hook, once."""
    model_class: Any = DistributedDataParallel
    original = model_class._register_builtin_comm_hook

    @functools.wraps(original)
    def register(self: Any, comm_hook_type: Any) -> None:
        group = self.process_group
        is_native = type(group) is dist.ProcessGroup and router_of(group) is None
        if is_native or comm_hook_type != BuiltinCommHookType.FP16_COMPRESS:
            original(self, comm_hook_type)
            return
        hooks = importlib.import_module("torch.distributed.algorithms.ddp_comm_hooks.default_hooks")
        self.register_comm_hook(group, hooks.fp16_compress_hook)
        self.logger._set_comm_hook_name(str(comm_hook_type))

    model_class._register_builtin_comm_hook = register
