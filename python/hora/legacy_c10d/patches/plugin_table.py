"""Hides hora's entries from the keys of ``Backend._plugins``.

Reason: if that table has a key, PyTorch gives a group such as "cpu:gloo" no default backend.
PyTorch versions: up to 2.13.
"""

from __future__ import annotations

import sys
from typing import Any


class _PluginTable(dict[str, Any]):
    """PyTorch's table of third-party backends, whose ``keys`` leaves out hora's entries."""

    def keys(self) -> Any:
        """Returns the names of the other plugins."""
        return {name: None for name in self if not name.startswith("HORA")}.keys()


def patch_plugin_table(backends: Any) -> None:
    """Replaces the table of ``backends``, which is ``torch.distributed.Backend``."""
    if sys.modules["torch"].__version__ < "2.14":
        backends._plugins = _PluginTable(backends._plugins)
