"""Wraps ``Module.load_state_dict``.

Reason: a divided call must raise if only some ranks have loaded weights into a part of its model,
without reading every parameter in every call. A hook on each module would become a part of the
script's copies and pickles.
PyTorch versions: all.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import torch

_Module: Any = torch.nn.Module  # typed as Any to allow the patch


@functools.cache
def patch_state_loading(before: Callable[[torch.nn.Module], None]) -> None:
    """Passes each module to ``before`` when eager code loads a state into it."""
    original = _Module.load_state_dict

    @functools.wraps(original)
    def load_state_dict(self: torch.nn.Module, *args: Any, **kwargs: Any) -> Any:
        if not torch.compiler.is_compiling():
            before(self)
        return original(self, *args, **kwargs)

    _Module.load_state_dict = load_state_dict
