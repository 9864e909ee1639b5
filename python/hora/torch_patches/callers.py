"""Reads the call stack to find out which part of PyTorch has called hora. Changes nothing.

These functions match the names of PyTorch's modules, functions and variables, and would return a
wrong result without an error after a renaming. Each therefore has a test with the real caller in
tests/python/unit/distributed/test_callers.py.
"""

from __future__ import annotations

import sys
import traceback
from itertools import islice
from types import FrameType

import torch

# The modules that call DDP's reducer: in a backward pass, and on a rank that has joined.
_REDUCER_CALLERS = ("torch.autograd.graph", "torch.nn.parallel.distributed")
# The modules that call the operators of an FX graph in place of its generated code.
_GRAPH_RUNNERS = ("torch.fx.interpreter", "torch._higher_order_ops.effects")
# The packages of the backend's own frames. A patch may wrap the CUDA kernel.
_OWN_PACKAGES = ("hora.torch.distributed", "hora.torch_patches")
_MAX_SCALER_DEPTH = 6  # training frameworks add wrappers between a scaler and its optimizer


def _caller_of_backend(depth: int) -> FrameType | None:
    """Returns the frame that has called the backend. The first ``depth`` frames must be hora's."""
    frame: FrameType | None = sys._getframe(depth)
    while frame is not None and frame.f_globals.get("__package__") in _OWN_PACKAGES:
        frame = frame.f_back
    return frame


def is_called_by_reducer() -> bool:
    """Returns whether DDP's C++ code has called hora without a Python hook in between."""
    frame = _caller_of_backend(2)
    return frame is None or frame.f_globals.get("__name__") in _REDUCER_CALLERS  # None on a GPU


def is_called_by_graph(depth: int) -> bool:
    """Returns whether an FX graph has called an operator of ``torch.ops.c10d``.

    Such a graph discards the work. Functional collectives have their own operators, and a wait.
    The search skips ``depth`` frames of hora, two of which are in this module.
    """
    frame = _caller_of_backend(depth)
    if frame is None or frame.f_globals.get("__name__") != "torch._ops" or frame.f_back is None:
        return False
    names = frame.f_back.f_globals
    is_graph = "fx_pytree" in names or names.get("__name__") in _GRAPH_RUNNERS
    return is_graph and getattr(frame.f_locals.get("self"), "namespace", None) == "c10d"


def is_called_by_dynamo() -> bool:
    """Returns whether the tracer of ``torch.compile`` has called the caller of this function."""
    module: str = sys._getframe(2).f_globals.get("__name__", "")
    return module.startswith("torch._dynamo")


def calling_scaler() -> torch.amp.GradScaler | None:
    """Returns the scaler whose ``step`` or ``unscale_`` is a few frames above the caller."""
    for frame, _ in islice(traceback.walk_stack(sys._getframe(2)), _MAX_SCALER_DEPTH):
        if "step" not in frame.f_code.co_name and "unscale" not in frame.f_code.co_name:
            continue  # reading f_locals is slow, and keeps the frame's variables alive
        if isinstance(scaler := frame.f_locals.get("self"), torch.amp.GradScaler):
            return scaler
    return None


def requested_backend() -> str | None:
    """Returns the backend of the running ``init_process_group``, for a rendezvous handler."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and frame.f_code.co_name != "init_process_group":
        frame = frame.f_back
    backend = None if frame is None else frame.f_locals.get("backend")
    return backend if isinstance(backend, str) else None


def is_in_reentrant_checkpoint() -> bool:
    """Returns whether ``checkpoint(use_reentrant=True)`` has started this backward pass."""
    codes = (frame.f_code for frame, _ in traceback.walk_stack(sys._getframe()))
    files = (code.co_filename.replace("\\", "/") for code in codes if code.co_name == "backward")
    return any(file.endswith("torch/utils/checkpoint.py") for file in files)


def is_in_jit_trace() -> bool:
    """Returns whether ``torch.jit.trace`` is running, which includes its check of the trace."""
    frames = traceback.walk_stack(sys._getframe())
    return any(frame.f_globals.get("__name__") == "torch.jit._trace" for frame, _ in frames)


def is_in_compiled_call() -> bool:
    """Returns whether a result of ``torch.compile`` is running, which includes its guards."""
    frames = traceback.walk_stack(sys._getframe())
    return any(frame.f_globals.get("__name__") == "torch._dynamo.eval_frame" for frame, _ in frames)
