"""Averages the running statistics of a model's normalization layers over the ranks."""

from __future__ import annotations

import math
import sys
import weakref
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from itertools import chain, compress, repeat
from operator import attrgetter, is_
from typing import Any

import torch
from torch import nn
from torch.nn.modules.batchnorm import _NormBase

from hora.core.ops import GRADIENT_PRIORITY, ReduceOp, reset_count
from hora.errors import HoraError, MismatchError
from hora.process_sets import ProcessSet
from hora.torch.operations.handle import Handle, wait_all
from hora.torch.operations.submission import start_in_place
from hora.torch.operations.validation import ALLREDUCE, Options
from hora.torch.optimizer.backward.weak_model import WeakModel
from hora.torch.optimizer.reducer.reducer import GradientReducer

MISMATCH_REMEDY = (
    "Give all ranks the same normalization layers, or pass average_running_stats=False to "
    "wrap_optimizer on all ranks"
)

STATISTICS = ("running_mean", "running_var", "num_batches_tracked")
_form_of = attrgetter("device", "dtype", "shape")
# A write through this alias keeps the version, so a graph that has saved the tensor stays valid.
_alias_of = attrgetter("data")

Buffers = dict[str, Any]  # the dictionary in which a layer stores its buffers
_Started = tuple[list[Handle[Any]], Callable[[], None]]  # the function stores the results


class RunningStatistics:
    """The running statistics of one optimizer's model, and their exchange. Not thread-safe.

    The average has the weights of the gradients. It reads the layers' dictionaries in each step,
    because ``to()`` replaces the buffers, but it runs no Python code per layer. It holds the
    modules weakly, and drops a layer's dictionary when the layer is freed.

    Attributes:
        is_stale: The exchange in flight belongs to a call that has raised.
    """

    def __init__(self, layers: list[Buffers]) -> None:
        self._layers: dict[Any, Buffers] = dict(enumerate(layers))  # by path, except in a copy
        self.is_stale = False
        self._model: WeakModel | None = None  # a copy of the optimizer knows only the layers
        self._references: dict[str, weakref.ref[nn.Module]] = {}  # their callbacks release layers
        self._packs = Packs()
        self._in_flight: list[_Started] = []
        self._group = -1  # the reset_count of the exchange in flight

    @classmethod
    def of(cls, model: nn.Module) -> RunningStatistics:
        """Returns the statistics of the layers that the model has now."""
        statistics = cls([])
        statistics._model = WeakModel(model)
        statistics.search(set())
        return statistics

    @property
    def layers(self) -> list[Buffers]:
        """The buffers of each layer, in an order that is the same on all ranks."""
        return list(map(self._layers.__getitem__, sorted(self._layers)))

    def search(self, new_ids: set[int]) -> None:
        """Finds the layers again. All ranks call it in the same step, with their new parameters."""
        for root, part in self._model.parts() if self._model else ():
            # Other ranks may have freed a part without new parameters, so it keeps its layers.
            if not (root and new_ids.isdisjoint(map(id, part.parameters()))):
                for path in [x for x in self._layers if not root or f"{x}.".startswith(f"{root}.")]:
                    del self._references[path], self._layers[path]
            for path, module in _named_modules(part, root):
                if (buffers := statistics_of(module)) is not None:
                    self._layers[path] = buffers
                    release = partial(_release, self._layers, path, sys.is_finalizing)
                    self._references[path] = weakref.ref(module, release)

    def begin_call(self) -> None:
        """Marks an exchange that an earlier call has left in flight, because it has raised."""
        if self._in_flight and self._group != reset_count():
            self.forget()
        self.is_stale = bool(self._in_flight)

    def forget(self) -> None:
        """Drops an exchange for which no other rank will submit anything."""
        self._in_flight = []

    def start(self, reducer: GradientReducer, process_set: ProcessSet) -> bool:
        """Starts the exchange unless it is in flight. Returns False if there are no statistics.

        The caller must wait for an operation next, with which the engine then sends this one.
        """
        if not self._in_flight:
            self._in_flight = self._submit("running statistics", reducer, process_set)
            self._group = reset_count()
        return bool(self._in_flight)

    def finish(
        self, reducer: GradientReducer, process_set: ProcessSet, *, is_any_stale: bool
    ) -> None:
        """Stores the averages, once all ranks have called ``start``. The host waits for no GPU."""
        started, self._in_flight = self._in_flight, []
        self.is_stale = False
        if not is_any_stale:
            _store(started)
            return
        with suppress(HoraError):
            _wait(started)
        self.average(reducer, process_set)

    def average(self, reducer: GradientReducer, process_set: ProcessSet) -> None:
        """Averages the statistics in an exchange of its own. Collective."""
        _store(self._submit("current running statistics", reducer, process_set))

    def _submit(
        self, name: str, reducer: GradientReducer, process_set: ProcessSet
    ) -> list[_Started]:
        if not (layers := self.layers) or process_set.size() == 1:
            return []
        weight = 1.0 if reducer.weight is None else reducer.weight
        weight = weight if 0 < weight < math.inf else 0.0  # the gradients report an invalid one
        return self._packs.start(f"{reducer.prefix}{name}", layers, weight, process_set)


class Packs:
    """The memory in which the statistics of some layers are averaged. Not thread-safe."""

    def __init__(self) -> None:
        self._forms: list[Any] = []
        self._packs: list[_Pack] = []

    def average(
        self, name: str, layers: list[Buffers], weight: float, process_set: ProcessSet
    ) -> None:
        """Stores the averages, in which this rank has ``weight``. Collective."""
        _store(self.start(name, layers, weight, process_set))

    def start(
        self, name: str, layers: list[Buffers], weight: float, process_set: ProcessSet
    ) -> list[_Started]:
        """Starts one exchange for each device."""
        by_name = (map(dict.get, layers, repeat(key)) for key in STATISTICS)
        buffers: list[Any] = list(chain.from_iterable(by_name))
        # The exact type excludes None and the buffers of a lazy layer that has not run yet.
        tensors = list(compress(buffers, map(is_, map(type, buffers), repeat(torch.Tensor))))
        if (forms := list(map(_form_of, tensors))) != self._forms:
            devices = dict.fromkeys(each.device for each in tensors if not each.is_meta)
            self._packs = [_Pack(tensors, device) for device in devices]
            self._forms = forms
        aliases = list(map(_alias_of, tensors))
        return [
            pack.start(f"{name}.{index}", aliases, weight, process_set)
            for index, pack in enumerate(self._packs)
        ]


class _Pack:
    """The statistics on one device as one float64 vector, whose last element is the weight.

    A rank contributes nothing if its weight is 0, or if any of its values has ceased to be finite
    since the last exchange. A value that stays infinite, as in a frozen float16 layer, thus stops
    only the first exchange.

    Rounding the average to a narrower dtype restores a value that all ranks had. Only float64
    statistics need a second operation for that, which finds their minima and maxima.
    """

    def __init__(self, tensors: list[torch.Tensor], device: torch.device) -> None:
        own = [(index, each) for index, each in enumerate(tensors) if each.device == device]
        size = sum(each.numel() for _, each in own)
        with torch.inference_mode(False):
            self._values = torch.ones(size + 1, dtype=torch.float64, device=device)
            self._was_finite = torch.ones_like(self._values, dtype=torch.bool)
            # By dtype, so that one kernel copies them: the indices of the tensors, and their views.
            self._parts: list[tuple[list[int], list[torch.Tensor]]] = []
            self._counts: list[slice] = []
            self._wide: slice | None = None
            end = 0
            for dtype in dict.fromkeys(each.dtype for _, each in own):
                indices = [index for index, each in own if each.dtype == dtype]
                start, views = end, []
                for index in indices:
                    end += (count := tensors[index].numel())
                    views.append(self._values[end - count : end].view(tensors[index].shape))
                self._parts.append((indices, views))
                if dtype == torch.float64:
                    self._wide = slice(start, end)
                elif not dtype.is_floating_point:
                    self._counts.append(slice(start, end))

    def start(
        self, name: str, tensors: list[torch.Tensor], weight: float, process_set: ProcessSet
    ) -> _Started:
        """Starts to average the pack's part of ``tensors``."""
        values = self._values
        parts = [(list(map(tensors.__getitem__, indices)), views) for indices, views in self._parts]
        for own, views in parts:
            torch._foreach_copy_(views, own)
        # The mask stays on the device. Adding -0.0 changes no value, not even a zero.
        is_ignored = ~values.where(self._was_finite, 0.0).sum().isfinite() | (weight == 0)
        sums = (values * weight).masked_fill_(is_ignored, -0.0)
        handles = [_start_allreduce(name, sums, ReduceOp.SUM, process_set)]
        bounds = None
        if self._wide is not None:
            bounds = torch.stack([-values[self._wide], values[self._wide]])
            bounds.masked_fill_(is_ignored, -math.inf)
            handles.append(_start_allreduce(f"{name}.bounds", bounds, ReduceOp.MAX, process_set))

        def store() -> None:
            means = sums / sums[-1]
            if bounds is not None:
                means[self._wide].clamp_(-bounds[0], bounds[1])
            for counts in self._counts:
                means[counts].add_(0.999)  # the copy truncates, so this rounds up
            torch.where(sums[-1] > 0, means, values, out=values)  # all ranks may be ignored
            torch.lt(values.abs(), math.inf, out=self._was_finite)
            with torch.inference_mode():  # permits the write if a buffer was created in that mode
                for own, views in parts:
                    torch._foreach_copy_(own, views)

        return handles, store


def _start_allreduce(
    name: str, tensor: torch.Tensor, op: ReduceOp, process_set: ProcessSet
) -> Handle[Any]:
    options = Options(ALLREDUCE, reduce_op=op, process_set=process_set, priority=GRADIENT_PRIORITY)
    return start_in_place(name, tensor, options, blocking=True)


def _wait(started: list[_Started]) -> None:
    wait_all(handle for handles, _ in started for handle in handles)


def _store(started: list[_Started]) -> None:
    try:
        _wait(started)
    except MismatchError as error:
        message = f"{error} {MISMATCH_REMEDY}"
        raise MismatchError(message, reason=error.reason, ranks=error.ranks) from None
    for _, store in started:
        store()


def _named_modules(
    module: nn.Module, path: str, ancestors: tuple[int, ...] = ()
) -> Iterator[tuple[str, nn.Module]]:
    """Yields a shared module under each of its paths, but follows no reference to an ancestor."""
    yield path, module
    ancestors += (id(module),)
    for name, child in module._modules.items():
        if child is not None and id(child) not in ancestors:
            yield from _named_modules(child, f"{path}.{name}" if path else name, ancestors)


def statistics_of(module: nn.Module) -> Buffers | None:
    """Returns the buffers of a normalization layer, and None for any other module."""
    if isinstance(module, _NormBase):
        return module._buffers
    if isinstance(module, torch.jit.ScriptModule) and "Norm" in module.original_name:
        return dict(module.named_buffers(recurse=False))
    return None


def _release(layers: dict[Any, Buffers], path: str, at_exit: Callable[[], bool], _: Any) -> None:
    """Drops the buffers of a freed layer, and keeps only the memory of its statistics.

    The layer stays in the exchange, because the other ranks may free it at another time, and
    because a layer that has replaced it may share that memory.
    """
    if not at_exit():  # Python may have cleared this module
        buffers = ((name, layers[path].get(name)) for name in STATISTICS)
        layers[path] = {name: each.data for name, each in buffers if type(each) is torch.Tensor}
