"""Decides whether a ``SyncBatchNorm`` gets a part of a batch or all of it.

Inside a divided call, it gets a part. Outside, a layer of a divided module, or one that has trained
in a call, gets the whole batch on each rank, unless a loader has divided it.
"""

from __future__ import annotations

import weakref
from dataclasses import dataclass, replace

import torch
from torch import nn

from hora.core.ops import reset_count
from hora.torch.divided.layers import divided_layers
from hora.torch.divided.scope import enclosing_span
from hora.torch.loader.passes import running_passes
from hora.torch.loader.sharded_batches import sharded_batches


@dataclass
class _History:
    """The earlier forward passes of one layer. A pickle of the layer has none."""

    whole_at: int  # the time of its creation, or of its latest training in a call
    # The group in which it has trained in a call. A new rank knows nothing of earlier groups.
    call_group: int | None = None
    had_part: bool | None = None  # in its latest forward pass outside a call


_histories: weakref.WeakKeyDictionary[nn.Module, _History] = weakref.WeakKeyDictionary()


def register_layer(layer: nn.Module) -> None:
    """Starts the history of a new or newly converted layer."""
    sharded_batches.watch()
    _histories[layer] = _History(sharded_batches.now())


def register_copy(layer: nn.Module, original: nn.Module) -> None:
    """Gives a deep copy, such as a teacher, the history of its original."""
    if original in divided_layers:
        divided_layers.add(layer)
    if original in _histories:
        _histories[layer] = replace(_histories[original])


def gets_part(layer: nn.Module) -> bool:
    """Records a forward pass in training mode, and returns whether its input is a part."""
    if layer not in _histories:
        register_layer(layer)
    history = _histories[layer]
    sharded_batches.count_use()
    if enclosing_span() is not None:
        history.whole_at, history.call_group = sharded_batches.now(), reset_count()
        return True
    is_recomputation = torch._C._current_graph_task_id() >= 0
    if history.had_part is None or not is_recomputation:
        is_divided = layer in divided_layers or history.call_group == reset_count()
        history.had_part = not is_divided or sharded_batches.are_in_use(history.whole_at)
    return history.had_part


def evaluates_part() -> bool:
    """Returns whether a layer in ``eval()`` mode gets a part, and all other ranks run it too.

    Elsewhere, one rank may evaluate alone, for example between the steps of a training loop.
    """
    if enclosing_span() is not None:
        return True
    latest = max(running_passes(), key=lambda each: each.taken_at, default=None)
    return latest is not None and not latest.has_gradients
