"""Determines whether PyTorch records the function for another program, which has no ranks."""

from __future__ import annotations

import traceback

import torch

from hora.torch.divided.history import History

# PyTorch's error for a graph break shows this text.
GRAPH_BREAK_REASON = (
    "a call of data_parallel cannot be a part of one graph. Export with strict=False, or export "
    "model.module. For fullgraph=True, pass the compiled model to data_parallel"
)


def is_recorded(history: History) -> bool:
    """Returns whether ``torch.jit.trace`` or ``torch.export`` makes this call of a function."""
    if torch._C._is_tracing():
        history.has_been_traced = True
        return True
    if history.has_been_traced:
        # To check its result, torch.jit.trace makes an ordinary call, maybe on one rank only.
        modules = (frame.f_globals.get("__name__") for frame, _ in traceback.walk_stack(None))
        if "torch.jit._trace" in modules:
            return True
    return torch.compiler.is_exporting()
