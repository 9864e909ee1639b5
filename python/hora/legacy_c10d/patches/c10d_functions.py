"""Patches functions of ``torch.distributed``, such as ``monitored_barrier`` and ``split_group``.

Reason: these functions accept only PyTorch's built-in backends.
PyTorch versions: up to 2.15.
"""

from __future__ import annotations

import inspect
import types
from collections.abc import Callable
from typing import Any

from torch.distributed import distributed_c10d

from hora.torch_patches.dynamo import never_compile


def patch_functions(*patches: Callable[..., Any]) -> None:
    """Makes each function of ``distributed_c10d`` first call the patch of the same name."""
    for patch in patches:
        if function := getattr(distributed_c10d, patch.__name__, None):
            _patch_in_place(inspect.unwrap(function), never_compile(patch))


def _patch_in_place(function: Any, patch: Callable[..., Any]) -> None:
    """Makes ``function`` call ``patch``, and its own code if that returns ``NotImplemented``.

    The function keeps its identity, so the patch also reaches modules that imported it by name.
    """
    original = types.FunctionType(function.__code__, function.__globals__)
    original.__defaults__ = function.__defaults__
    original.__kwdefaults__ = function.__kwdefaults__
    function.__code__ = _call_with_fallback.__code__
    function.__defaults__ = None
    function.__kwdefaults__ = {"_patch": patch, "_original": original}
    function.__wrapped__ = original  # for inspect.signature


@never_compile
def _call_with_fallback(*args: Any, _patch: Any, _original: Any, **kwargs: Any) -> Any:
    """The code of a patched function. It runs with PyTorch's globals, so it must use none."""
    result = _patch(*args, **kwargs)
    return _original(*args, **kwargs) if result is NotImplemented else result
