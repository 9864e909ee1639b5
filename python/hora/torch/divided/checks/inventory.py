"""The parameters, buffers and special layers of the models of a divided call."""

from __future__ import annotations

import weakref
from collections.abc import Collection, Iterator, Mapping
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.nn.modules.lazy import LazyModuleMixin

from hora.torch.divided.optimizers import STATISTICS, Packs, statistics_of, wrapped_models

_ITEMS_PER_CALL = 8  # a model with n modules and tensors is searched again after n / 8 calls
_MIN_CALLS_PER_SEARCH = 16
TENSORS_PER_CALL = 4  # of each kind
TENSORS_IN_FIRST_CALL = 1024
_BASE_ATTRIBUTES = frozenset(vars(nn.Module()))

Layer = weakref.ref[nn.Module]


class Slot(NamedTuple):
    """The place of a tensor. ``to()`` and assignments replace the tensor itself."""

    layer: Layer
    prefix: str  # the path of the layer
    name: str
    kind: str  # "parameter", "buffer" or "running statistic"


class NormLayers(NamedTuple):
    """The normalization layers whose running statistics the calls may average."""

    after_call: list[Layer]  # no optimizer averages them
    before_eval: list[Layer]  # these, and those that step() averages


class Inventory:
    """Lists the contents of some models, which it holds weakly. Not thread-safe.

    The search is repeated only after several calls, so the lists may lack a new layer until then.

    Attributes:
        parameter_ids: The IDs of all parameters.
        norm_layers: PyTorch's normalization layers, with their paths.
        lazy_layers: The modules that have not created their parameters yet.
        ddp_models: The modules of DDP.
        packs: The memory in which the running statistics are averaged.
    """

    def __init__(self, models: Mapping[str, nn.Module]) -> None:
        self.parameter_ids: set[int] = set()
        self.norm_layers: dict[Layer, str] = {}
        self.lazy_layers: list[Layer] = []
        self.ddp_models: list[Layer] = []
        self.packs = Packs()
        self._models = {name: weakref.ref(each) for name, each in models.items()}
        self._slots: tuple[list[Slot], ...] = ()  # of each kind
        self._in_ddp: set[Layer] = set()
        self._attributes: list[tuple[Layer, str]] = []  # those that may hold unregistered leaves
        self._averaged: tuple[list[int], NormLayers] | None = None  # for these optimizers
        self._calls_until_search = 0
        self._sizes: list[tuple[int, int, int]] = []  # of each model's own dictionaries
        self._is_new = True  # no sample has followed the last change of the number of tensors

    @property
    def is_alive(self) -> bool:
        """Whether all models still exist."""
        return all(each() is not None for each in self._models.values())

    def count_call(self) -> None:
        """Searches the models if that is due, or if one of them has a new attribute."""
        self._calls_until_search -= 1
        models: list[Any] = [each() for each in self._models.values()]
        sizes = [(len(x._parameters), len(x._buffers), len(x._modules)) for x in models]
        if self._calls_until_search >= 0 and sizes == self._sizes:
            return
        self._sizes = sizes
        counts = list(map(len, self._slots))
        self._slots, self.lazy_layers, self._averaged = ([], [], []), [], None
        self.parameter_ids, self.norm_layers, self._in_ddp = set(), {}, set()
        self.ddp_models, self._attributes = [], []
        seen: set[int] = set()
        for name, model in zip(self._models, models, strict=True):
            self._add(model, f"{name}." if len(models) > 1 else "", seen)
        items = len(seen) + sum(map(len, self._slots))
        self._calls_until_search = max(items // _ITEMS_PER_CALL, _MIN_CALLS_PER_SEARCH)
        self._is_new |= counts != list(map(len, self._slots))

    def _add(self, module: Any, prefix: str, seen: set[int]) -> None:
        # The plain tensors of FSDP1 are the shards of this rank.
        if id(module._modules) in seen or type(module).__name__ == "FullyShardedDataParallel":
            return
        seen.add(id(module._modules))  # a divided module shares it with its original
        layer = weakref.ref(module)
        parameters, buffers, statistics = self._slots
        for name, parameter in module._parameters.items():
            if parameter is not None and id(parameter) not in self.parameter_ids:
                self.parameter_ids.add(id(parameter))
                parameters.append(Slot(layer, prefix, name, "parameter"))
        if own := module._buffers.items():
            if is_norm := statistics_of(module) is not None:
                self.norm_layers[layer] = prefix[:-1]
            for name, _ in own:
                if is_norm and name in STATISTICS:
                    statistics.append(Slot(layer, prefix, name, "running statistic"))
                elif name not in module._non_persistent_buffers_set:
                    buffers.append(Slot(layer, prefix, name, "buffer"))
        attributes = (x for x in vars(module).items() if x[0] not in _BASE_ATTRIBUTES)
        self._attributes += ((layer, name) for name, value in attributes if _items_of(value))
        if is_uninitialized(module):
            self.lazy_layers.append(layer)
        for name, child in module._modules.items():
            if child is not None:
                self._add(child, f"{prefix}{name}.", seen)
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

    def sample(self, number: int) -> Iterator[tuple[Slot, torch.Tensor]]:
        """Yields the tensors that the call with this number compares."""
        count = TENSORS_IN_FIRST_CALL if self._is_new else TENSORS_PER_CALL
        self._is_new = False
        for slots in self._slots:
            for slot in slots[every_nth(len(slots), count, number)]:
                layer = slot.layer()
                if layer is None or (slot.kind == "running statistic" and layer.training):
                    continue
                tensors = layer._parameters if slot.kind == "parameter" else layer._buffers
                if slot.name in tensors and (tensor := tensors[slot.name]) is not None:
                    yield slot, tensor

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


def every_nth(length: int, count: int, number: int) -> slice:
    """Selects at most ``count`` of ``length`` items. Consecutive numbers select all in turn."""
    stride = -(-length // count) | 1
    # The second term shifts each round, because a step may have a multiple of ``stride`` calls.
    return slice((number + number // stride) % stride, None, stride)
