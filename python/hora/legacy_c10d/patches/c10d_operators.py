"""Registers Python kernels for ``torch.ops.c10d``, and marks the operators as having side effects.

Reason: PyTorch's kernels need a C++ backend, which hora's groups do not have.
PyTorch versions: up to 2.15.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch.fx.node import has_side_effect


def register_operator_kernels(kernels: Mapping[str, Callable[..., Any]]) -> object:
    """Registers ``kernels`` by operator name. They stay registered while the result is alive."""
    library: Any = torch.library.Library("c10d", "IMPL")  # type: ignore[no-untyped-call]
    for name, kernel in kernels.items():
        if (operator := getattr(torch.ops.c10d, name, None)) is not None:
            library.impl(name, kernel, "BackendSelect", with_keyset=True)
            has_side_effect(operator.default)  # protects it from dead code elimination
    return library
