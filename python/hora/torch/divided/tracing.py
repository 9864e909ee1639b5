"""Determines whether PyTorch records the function for another program, which has no ranks."""

from __future__ import annotations

from collections.abc import Callable

import torch

from hora.torch.divided.history import History
from hora.torch_patches.callers import is_in_jit_trace

# PyTorch's error for a graph break shows this text.
GRAPH_BREAK_REASON = (
    "a call of data_parallel cannot be a part of one graph. Export with strict=False, or export "
    "model.module. For fullgraph=True, pass the compiled model to data_parallel"
)
# PyTorch 2.6 lacks the first. In code that is never compiled, the second then means the same.
_is_exporting: Callable[[], bool] = getattr(
    torch.compiler, "is_exporting", torch.compiler.is_compiling
)


def is_recorded(history: History) -> bool:
    """Returns whether ``torch.jit.trace`` or ``torch.export`` makes this call of a function."""
    if torch._C._is_tracing():
        history.has_been_traced = True
        return True
    # To check its result, torch.jit.trace makes an ordinary call, maybe on one rank only.
    if history.has_been_traced and is_in_jit_trace():
        return True
    return _is_exporting()
