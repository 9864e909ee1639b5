"""The names of ``hora._core``, which is imported on first use, because horarun rarely needs it."""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING

from hora.errors import UsageError, core_import_message

if TYPE_CHECKING:
    from hora._core import *  # noqa: F403
else:

    def __getattr__(name: str) -> object:
        """Returns a name of the core. Raises UsageError if the core cannot be loaded."""
        if name.startswith("_"):
            raise AttributeError(name)
        try:
            return getattr(importlib.import_module("hora._core"), name)
        except ImportError as error:
            raise UsageError(core_import_message(error)) from None
