"""Named ranges for hora's operations in the PyTorch profiler."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any

import torch

__all__ = ["profiled", "profiling"]

# Returns whether a profiler may be recording. The engine calls this for every operation before
# ``profiled``; reading PyTorch's module variable is several times faster than calling its function.
profiling: Callable[[], Any] = partial(
    vars(torch.autograd.profiler).get, "_is_profiler_enabled", True
)

_NO_RANGE: AbstractContextManager[Any] = nullcontext()


def profiled(kind: str, name: str | None) -> AbstractContextManager[Any]:
    """Returns a context that records the range "hora::<kind> <name>" if a profiler is running."""
    if not torch._C._autograd._profiler_enabled():
        return _NO_RANGE
    return torch.autograd.profiler.record_function(
        f"hora::{kind} {name}" if name else f"hora::{kind}"
    )
