"""Wraps ``torch.autograd._engine_run_backward``, through which ``backward()`` calls the engine.

Reason: ``wrap_optimizer`` must complete its reductions before the script continues. The engine's
own callbacks do not run if a pass raises, and run too early if it is nested in another pass.
PyTorch versions: all.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import torch

_autograd: Any = torch.autograd  # typed as Any to allow the patch


@functools.cache
def patch_backward(run: Callable[..., Any]) -> None:
    """Replaces each call of the engine with ``run(original, *args, **kwargs)``, once."""
    original = _autograd._engine_run_backward
    patched = functools.partial(run, original)  # adds no frame for torch.compile to trace
    _autograd._engine_run_backward = functools.update_wrapper(patched, original)
