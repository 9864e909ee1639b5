"""Keeps the rank weights of earlier backward passes when a wrapped loader changes the weights.

A reduction multiplies a rank's whole ``.grad`` by its share of the latest batch. When that share
changes, the rank multiplies its unreduced gradients by the old share divided by the new one. That
needs no communication, and no work in a step whose batches are divided alike.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from typing import NamedTuple

import torch

from hora.torch.operations.tensor_lists import multiply_all
from hora.torch.optimizer.reducer import carried_gradients


class Share(NamedTuple):
    """This rank's share of a batch that the ranks divide unequally. None means equal parts."""

    size: int  # 0 if the rank only repeats a sample
    total: int  # the number of samples of all ranks


def rescale_gradients(
    parameters: Iterable[torch.Tensor], old: Share | None, new: Share | None, ranks: int
) -> None:
    """Makes local gradients count with the share ``old`` in a reduction with the share ``new``."""
    old_size, old_total = old or (1, ranks)
    new_size, new_total = new or (1, ranks)
    by_size: defaultdict[int, list[torch.Tensor]] = defaultdict(list)
    for parameter in parameters:
        size = old_size or int(carried_gradients.is_carried(parameter))
        carried_gradients.release([parameter])
        if not new_size:
            carried_gradients.carry(parameter)
        if (gradient := parameter.grad) is not None:
            values = gradient._values() if gradient.is_sparse else gradient
            by_size[size].append(values.data)  # a new version would look like the script's change
    for size, gradients in by_size.items():
        multiply_all(gradients, size * new_total / (old_total * (new_size or 1)))
