"""The parameters, buffers and special layers of the models of a divided call."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from functools import partial
from itertools import chain
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.nn.modules.lazy import LazyModuleMixin

from hora.core.ops import reset_count
from hora.torch.divided.checks.schedule import MAX_INTERVAL
from hora.torch.divided.optimizers import STATISTICS, Packs, statistics_of, wrapped_models
from hora.torch.reference_search import is_script_class

_BASE_ATTRIBUTES = frozenset(vars(nn.Module()))

Layer = weakref.ref[nn.Module]


class Slot(NamedTuple):
    """The place of a tensor. ``to()`` and assignments replace the tensor itself."""

    layer: Layer
    model: int  # the ID of the model in which the search has found the layer
    path: str  # of the tensor
    name: str
    kind: str  # "parameter", "buffer" or "running statistic"


class NormLayers(NamedTuple):
    """The normalization layers whose running statistics the calls may average."""

    after_call: list[Layer]  # no optimizer averages them
    before_eval: list[Layer]  # these, and those that step() averages


class Inventory:
    """Lists the contents of some models, which it holds weakly. Not thread-safe.

    The search is repeated only in some calls, so the lists may lack a new layer until then.

    Attributes:
        parameter_ids: The IDs of all parameters.
        models_with_tensors: The IDs of the models that have parameters or persistent buffers.
        norm_layers: PyTorch's normalization layers, with their paths.
        lazy_layers: The modules that have not created their parameters yet.
        ddp_models: The modules of DDP.
        packs: The memory in which the running statistics are averaged.
    """

    def __init__(
        self, models: Mapping[str, nn.Module], on_free: Callable[[Any], object] | None = None
    ) -> None:
        """``on_free`` is the callback of the weak reference to each model."""
        self.parameter_ids: set[int] = set()
        self.models_with_tensors: set[int] = set()
        self.norm_layers: dict[Layer, str] = {}
        self.lazy_layers: list[Layer] = []
        self.ddp_models: list[Layer] = []
        self.packs = Packs()
        self._models = {name: weakref.ref(each, on_free) for name, each in models.items()}
        self._slots: tuple[list[Slot], ...] = ()  # of each kind
        self._in_ddp: set[Layer] = set()
        self._attributes: list[tuple[Layer, str]] = []  # those that may hold unregistered leaves
        self._averaged: tuple[list[int], NormLayers] | None = None  # for these optimizers
        self._calls_since_search = MAX_INTERVAL
        self._sizes: list[tuple[int, int, int]] = []  # of each model's own dictionaries

    def models(self) -> list[nn.Module]:
        """Returns the models that still exist."""
        return [model for each in self._models.values() if (model := each()) is not None]

    def count_call(self) -> bool:
        """Starts a call. Returns whether the models have gained or lost a tensor.

        It searches them only if one has a new attribute, or if no call has for a long time.
        """
        self._calls_since_search += 1
        sizes = [(len(x._parameters), len(x._buffers), len(x._modules)) for x in self.models()]
        if self._calls_since_search <= MAX_INTERVAL and sizes == self._sizes:
            return False
        self._sizes, counts = sizes, list(map(len, self._slots))
        self.search()
        return bool(counts) and counts != list(map(len, self._slots))

    def search(self) -> None:
        """Lists the contents, unless this call has done so."""
        if not self._calls_since_search:
            return
        self._calls_since_search = 0
        self._slots, self.lazy_layers, self._averaged = ([], [], []), [], None
        self.parameter_ids, self.norm_layers, self._in_ddp = set(), {}, set()
        self.ddp_models, self._attributes = [], []
        seen: set[int] = set()
        for name, reference in self._models.items():
            if (model := reference()) is not None:
                self._add(model, id(model), f"{name}." if len(self._models) > 1 else "", seen)
        self.models_with_tensors = {each.model for slots in self._slots for each in slots}

    def _add(self, module: Any, model: int, prefix: str, seen: set[int]) -> None:
        # The plain tensors of FSDP1 are the shards of this rank.
        if id(module._modules) in seen or type(module).__name__ == "FullyShardedDataParallel":
            return
        seen.add(id(module._modules))  # a divided module shares it with its original
        layer = weakref.ref(module)
        parameters, buffers, statistics = self._slots
        for name, parameter in module._parameters.items():
            if parameter is not None and id(parameter) not in self.parameter_ids:
                self.parameter_ids.add(id(parameter))
                parameters.append(Slot(layer, model, prefix + name, name, "parameter"))
        if own := module._buffers.items():
            if is_norm := statistics_of(module) is not None:
                self.norm_layers[layer] = prefix[:-1]
            for name, _ in own:
                if is_norm and name in STATISTICS:
                    slot = Slot(layer, model, prefix + name, name, "running statistic")
                    statistics += [slot] if name != "num_batches_tracked" else []
                elif name not in module._non_persistent_buffers_set:
                    buffers.append(Slot(layer, model, prefix + name, name, "buffer"))
        classes = filter(is_script_class, type(module).__mro__)
        scopes = (vars(each).items() for each in (module, *classes))
        attributes = (x for scope in scopes for x in scope if x[0] not in _BASE_ATTRIBUTES)
        self._attributes += ((layer, name) for name, value in attributes if _items_of(value))
        if is_uninitialized(module):
            self.lazy_layers.append(layer)
        for name, child in module._modules.items():
            if child is not None:
                self._add(child, model, f"{prefix}{name}.", seen)
        if isinstance(module, nn.parallel.DistributedDataParallel):
            self.ddp_models.append(layer)
            broadcast = module.modules() if module.broadcast_buffers else ()
            self._in_ddp.update(map(weakref.ref, broadcast))

    def parameters(self) -> list[torch.Tensor]:
        """Returns the parameters that need a gradient, in the same order on all ranks."""
        slots = ((each.layer(), each.name) for each in self._slots[0])
        found = (
            x._parameters[name] for x, name in slots if x is not None and name in x._parameters
        )
        return [each for each in found if each is not None and each.requires_grad]

    def unregistered_leaves(self) -> list[torch.Tensor]:
        """Returns the other leaves in the modules' attributes, in the same order on all ranks."""
        values = (getattr(layer(), name, None) for layer, name in self._attributes)
        found: list[Any] = []
        for item in (item for each in values for item in _items_of(each)):
            found += item.parameters() if isinstance(item, nn.Module) else [item]
        others = (x for x in found if isinstance(x, torch.Tensor) and x.requires_grad and x.is_leaf)
        return [each for each in others if id(each) not in self.parameter_ids]

    def tensors(self, models: Collection[int] | None) -> Iterator[tuple[Slot, torch.Tensor]]:
        """Yields the tensors that must be equal, of the models with these IDs or of all."""
        slots = chain.from_iterable(self._slots)
        return _with_tensors(each for each in slots if models is None or each.model in models)

    def tensors_in_turn(self, number: int) -> Iterator[tuple[Slot, torch.Tensor]]:
        """Yields at most one such tensor of each kind. Consecutive numbers select all."""
        # The second term shifts each round, because a step may have a multiple of len(x) calls.
        return _with_tensors(x[(number + number // len(x)) % len(x)] for x in self._slots if x)

    def averaged_layers(self) -> NormLayers:
        """Returns the layers to average. DDP and ``average_running_stats=False`` exclude some."""
        wrapped = wrapped_models()
        key = [id(each.model) for each in wrapped]
        if self._averaged is None or self._averaged[0] != key:
            in_step: set[Layer] = set()
            excluded: set[Layer] = set()
            for each in wrapped:
                modules = map(weakref.ref, each.model.modules())
                (in_step if each.averages_statistics else excluded).update(modules)
            excluded = (excluded - in_step) | self._in_ddp
            layers = [x for x in self.norm_layers if x not in excluded and _has_statistics(x())]
            self._averaged = key, NormLayers([x for x in layers if x not in in_step], layers)
        return self._averaged[1]


class _Inventories:
    """The inventories of the current group of ranks. Not thread-safe."""

    def __init__(self) -> None:
        self._by_models: dict[tuple[Any, ...], Inventory] = {}
        self._wrapped: weakref.WeakKeyDictionary[Any, Inventory] = weakref.WeakKeyDictionary()
        self._group = reset_count()

    def of(self, models: Mapping[str, nn.Module]) -> Inventory:
        """Returns the inventory of some models, given by the expressions that lead to them."""
        if self._group != reset_count():  # a new rank searches its models too
            self._group = reset_count()
            self._by_models.clear()
        key = (*(models if len(models) > 1 else ()), *map(id, models.values()))
        if (inventory := self._by_models.get(key)) is None:
            inventory = self._by_models[key] = Inventory(models, partial(self._by_models.pop, key))
        return inventory

    def of_wrapped_models(self, *, searches: bool) -> dict[int, Inventory]:
        """Returns the inventory of each wrapped model, by the number of its optimizer."""
        found = {}
        for each in wrapped_models():
            if each.has_all_ranks:
                if searches or each.model not in self._wrapped:
                    self._wrapped[each.model] = Inventory(dict(each.model.parts()))
                found[each.number] = self._wrapped[each.model]
                found[each.number].count_call()
        return found


_inventories = _Inventories()
inventory_of = _inventories.of
wrapped_inventories = _inventories.of_wrapped_models


def _with_tensors(slots: Iterable[Slot]) -> Iterator[tuple[Slot, torch.Tensor]]:
    """Omits the running statistics of a layer that trains, because it does not read them."""
    for slot in slots:
        layer = slot.layer()
        if layer is None or (slot.kind == "running statistic" and layer.training):
            continue
        tensors = layer._parameters if slot.kind == "parameter" else layer._buffers
        if slot.name in tensors and (tensor := tensors[slot.name]) is not None:
            yield slot, tensor


def _items_of(value: Any) -> Collection[Any]:
    """Returns the value, or its items, if the first one is a module or a trainable leaf."""
    items: Collection[Any] = (value,)
    if type(value) in (list, tuple, dict):
        items = value.values() if type(value) is dict else value
    first: Any = next(iter(items), None)
    kind = type(first)  # isinstance would run the code of a proxy
    is_leaf = issubclass(kind, torch.Tensor) and first.requires_grad and first.is_leaf
    return items if is_leaf or issubclass(kind, nn.Module) else ()


def _has_statistics(layer: nn.Module | None) -> bool:
    return layer is not None and (statistics_of(layer) or {}).get("running_mean") is not None


def is_uninitialized(module: Any) -> bool:
    """Returns whether a lazy module has still to create its parameters."""
    is_lazy = isinstance(module, LazyModuleMixin)
    return is_lazy and bool(module.has_uninitialized_params())
