"""Selects how hora's groups attach to the installed PyTorch.

``design`` is a module with the base class ``Group`` and the functions ``for_torch`` and
``construct``.
"""

import importlib
from typing import TYPE_CHECKING

from hora._internal.torch_releases import needs_legacy_backend

if TYPE_CHECKING or not needs_legacy_backend():
    from hora.torch.distributed import backend as design
else:
    design = importlib.import_module("hora.legacy_c10d.backend")

__all__ = ["design"]
