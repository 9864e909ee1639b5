"""Registry of the eager operations that ``compiled`` falls back to without ``torch.ops.hora``."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

_Function = TypeVar("_Function", bound=Callable[..., Any])

EAGER_OPERATIONS: dict[str, Callable[..., Any]] = {}


def eager_fallback(function: _Function) -> _Function:
    """Registers ``function`` as the fallback for the function of the same name in ``compiled``."""
    EAGER_OPERATIONS[function.__name__] = function
    return function
