"""The state that a divided function reads besides its arguments, and that must stay equal.

The *models* of a call are the divided module, the modules among the arguments, and those to which
a divided function refers by name.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch
from torch import nn

from hora.torch.divided.checks.inventory import inventory_of
from hora.torch.divided.checks.references import References
from hora.torch.divided.checks.schedule import Schedule
from hora.torch.divided.history import History
from hora.torch.divided.leaves import Leaf
from hora.torch.divided.optimizers import divided_models


class ModelState:
    """The models of one call, and their contents. Only a call that is due searches them.

    Attributes:
        tensors: The other leaves to which the function refers, by the expression for each.
        is_module: The function is a module, and thus the model of all layers that it calls.
    """

    def __init__(self, function: Any, arguments: Iterable[Leaf], history: History) -> None:
        given = ((each.name, each.value) for each in arguments if each.dim is None)
        references = References(function, given)
        self.tensors = references.tensors
        self.models = list(references.modules.values())
        self.is_module = isinstance(function, nn.Module)
        self.inventory = inventory = inventory_of(references.modules)
        has_changed = inventory.count_call()
        subjects = [each for each in self.models if id(each) in inventory.models_with_tensors]
        self.schedule = Schedule(subjects or [history], is_requested=has_changed)
        if self.schedule.due:
            inventory.search()
            divided_models.update(self.models)

    def trainable_tensors(self) -> list[torch.Tensor]:
        """Returns the leaves to which the function refers, in the same order on all ranks."""
        inventory = self.inventory
        return [*inventory.parameters(), *self.tensors.values(), *inventory.unregistered_leaves()]

    def ddp_models(self) -> list[nn.Module]:
        """Returns the modules of DDP in the call's models."""
        return [model for each in self.inventory.ddp_models if (model := each()) is not None]
