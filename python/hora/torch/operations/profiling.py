"""Operations as named ranges in PyTorch's profiler."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any

import torch

__all__ = ["profiled", "profiling"]

# Whether somebody may record ranges now. The engine asks for every operation, before it calls
# ``profiled``: PyTorch's variable answers in a fraction of the time of its function.
profiling: Callable[[], Any] = partial(
    vars(torch.autograd.profiler).get, "_is_profiler_enabled", True
)

_NO_RANGE: AbstractContextManager[Any] = nullcontext()


def profiled(kind: str, name: str | None) -> AbstractContextManager[Any]:
    """A context whose life is the range "hora::allreduce grad.w" of the profiler, when one runs.

    ``name`` is None for an operation without one: "hora::allreduce".
    """
    if not torch._C._autograd._profiler_enabled():
        return _NO_RANGE
    return torch.autograd.profiler.record_function(
        f"hora::{kind}" if name is None else f"hora::{kind} {name}"
    )
