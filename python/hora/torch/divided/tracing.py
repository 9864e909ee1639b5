"""Determines whether PyTorch records the function, for another program or for a CUDA graph."""

from __future__ import annotations

from collections.abc import Callable

import torch

from hora.errors import UsageError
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


def reject_capture() -> None:
    """Raises if the current stream is being captured. The capture stays valid."""
    has_gpu = torch.cuda.is_initialized()  # type: ignore[no-untyped-call]
    if has_gpu and torch.cuda.is_current_stream_capturing():
        raise UsageError(
            "data_parallel: the current stream is being captured into a CUDA graph, but a replay "
            "could not divide a call. Capture the model before data_parallel, with sample inputs "
            "that have the rows of one rank: hvd.data_parallel(torch.cuda.make_graphed_callables("
            "model, sample_inputs)). All parts must then have that many rows"
        )
