"""Excludes functions from TensorFlow's AutoGraph without importing TensorFlow."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

_Function = TypeVar("_Function", bound=Callable[..., Any])


def without_autograph(function: _Function) -> _Function:
    """Keeps ``tf.function`` from rewriting the source of ``function`` and of its callees."""
    function.autograph_info__ = None  # type: ignore[attr-defined]
    return function
