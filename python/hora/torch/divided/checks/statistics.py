"""Averages the running statistics, which a normalization layer derives from one rank's rows."""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from itertools import compress, repeat
from operator import is_

from hora.core.ops import reset_count
from hora.process_sets import global_process_set
from hora.torch.divided.checks.inventory import Inventory, Layer
from hora.torch.divided.optimizers import statistics_of
from hora.torch.divided.scope import await_ranks


class _Trained:
    """The layers that have trained in this group of ranks since their last evaluation."""

    def __init__(self) -> None:
        self._layers: set[Layer] = set()
        self._group = reset_count()

    def add(self, layers: list[Layer]) -> None:
        self._follow_group()
        if not self._layers.issuperset(layers):
            self._layers = {each for each in self._layers if each() is not None}.union(layers)

    def remove(self, layers: list[Layer]) -> list[Layer]:
        """Returns the layers that it has removed."""
        self._follow_group()
        found = list(filter(self._layers.__contains__, layers))
        self._layers.difference_update(found)
        return found

    def _follow_group(self) -> None:
        if self._group != reset_count():  # a new rank has no history either
            self._layers, self._group = set(), reset_count()


_trained = _Trained()


class Statistics:
    """The statistics of one call. Call ``prepare``, the function, ``count`` and ``finish``."""

    def __init__(self, name: str, inventory: Inventory) -> None:
        """``name`` is the prefix of the call's operations."""
        self._name = name
        self._inventory = inventory
        self._after_call: list[Layer] = []

    def prepare(self) -> None:
        """Averages the layers that have trained, and now evaluate. Collective if there are any."""
        if not self._inventory.norm_layers:
            return
        layers = self._inventory.averaged_layers().before_eval
        if due := _trained.remove(_in_mode(layers, is_training=False)):
            await_ranks(f"the first evaluation of {len(due)} normalization layers", len(due))
            self._average(due, 1.0)

    def count(self) -> int:
        """Returns the number of layers that have trained, and that no optimizer averages."""
        if self._inventory.norm_layers:
            layers = self._inventory.averaged_layers().after_call
            self._after_call = _in_mode(layers, is_training=True)
        return len(self._after_call)

    def finish(self, counts: Sequence[float], rows: int) -> None:
        """Averages those layers by the ranks' rows, given each rank's ``count``. Collective."""
        if not self._inventory.norm_layers or len(counts) == 1:
            return
        _trained.add(_in_mode(self._inventory.averaged_layers().before_eval, is_training=True))
        if self._after_call and len(set(counts)) == 1:  # a rank may not have freed an optimizer yet
            self._average(self._after_call, rows)

    def _average(self, references: list[Layer], weight: float) -> None:
        layers = (layer for each in references if (layer := each()) is not None)
        buffers = [statistics_of(each) or {} for each in layers]
        name = f"{self._name}.running statistics"
        self._inventory.packs.average(name, buffers, weight, global_process_set)


def _in_mode(layers: list[Layer], *, is_training: bool) -> list[Layer]:
    """Runs no Python code per layer."""
    modules = map(weakref.ref.__call__, layers)
    modes = map(getattr, modules, repeat("training"), repeat(None))
    return list(compress(layers, map(is_, modes, repeat(is_training))))
