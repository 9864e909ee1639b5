"""The ``BatchNorm`` layers of divided modules, which get whole batches outside calls."""

from __future__ import annotations

import weakref

from torch import nn
from torch.nn.modules.batchnorm import _BatchNorm

# The layers have no attribute for this, because a pickle of ``model.module`` is not divided.
divided_layers: weakref.WeakSet[nn.Module] = weakref.WeakSet()


def add_layers_of(module: nn.Module) -> None:
    """Records the layers of a divided module, including those that the script may still convert."""
    divided_layers.update(each for each in module.modules() if isinstance(each, _BatchNorm))
