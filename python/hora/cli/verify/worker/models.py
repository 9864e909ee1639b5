"""Finds the script's models, and names their parameters and buffers."""

from __future__ import annotations

import itertools
import weakref
from collections import Counter
from collections.abc import Callable, Iterator
from typing import TypeVar

import torch
from torch import nn
from torch.nn.modules.batchnorm import _NormBase
from torch.nn.modules.dropout import _DropoutNd
from torch.nn.parameter import is_lazy

T = TypeVar("T")
_16_BITS = torch.float16, torch.bfloat16


class Models:
    """Holds the script's modules weakly, in the order of their creation. Not thread-safe."""

    def __init__(self) -> None:
        self._modules: weakref.WeakValueDictionary[int, nn.Module] = weakref.WeakValueDictionary()
        self._numbers = itertools.count()

    def add(self, module: nn.Module) -> None:
        """Adds a new module."""
        self._modules[next(self._numbers)] = module

    def modules(self) -> list[nn.Module]:
        """Returns all modules that still exist."""
        return list(self._modules.values())

    def tensors(self) -> dict[torch.Tensor, str]:
        """Returns each parameter and buffer with its name, which is equal on all ranks.

        If there are several models, a name starts with the class of its model. The result omits the
        running statistics of normalization layers, which a pass on one rank alone may change.
        """
        return self._names(_named_tensors)

    def layer_names(self) -> dict[int, str]:
        """Returns such a name for each layer that ``depends_on_mode``, by its ``id``."""
        return self._names(_named_layers)

    def _names(self, members: Callable[[nn.Module], Iterator[tuple[str, T]]]) -> dict[T, str]:
        models = [(model, own) for model in self._roots() if (own := list(members(model)))]
        names: dict[T, str] = {}
        counts: Counter[str] = Counter()
        for model, own in models:
            kind = type(model).__name__
            counts[kind] += 1
            prefix = f"{kind}." if counts[kind] == 1 else f"{kind}#{counts[kind]}."
            for name, member in own:
                names.setdefault(member, name if len(models) == 1 else prefix + name)
        return names

    def has_16_bits(self) -> bool:
        """Returns whether a parameter is a float16 or bfloat16 tensor."""
        return any(
            parameter.dtype in _16_BITS
            for module in self._modules.values()
            for _, parameter in nn.Module.named_parameters(module, recurse=False)
        )

    def _roots(self) -> list[nn.Module]:
        """Returns the outermost modules. The wrappers that a conversion may add do not count."""
        modules = [each for each in self._modules.values() if not _is_wrapper(each)]
        contained = {id(child) for each in modules for child in _children(each)}
        return [each for each in modules if id(each) not in contained]


def depends_on_mode(layer: nn.Module) -> bool:
    """Returns whether ``train()`` has an effect on the layer, which the worker removes."""
    if isinstance(layer, _NormBase):
        return layer.running_mean is not None
    return isinstance(layer, _DropoutNd) and layer.p > 0


def _named_layers(model: nn.Module) -> Iterator[tuple[str, int]]:
    for name, layer in nn.Module.named_modules(model):
        if depends_on_mode(layer):
            yield name or type(layer).__name__, id(layer)


def _is_wrapper(module: nn.Module) -> bool:
    wrappers = nn.ModuleList, nn.DataParallel, nn.parallel.DistributedDataParallel
    return type(module) in wrappers or type(module).__name__ == "OptimizedModule"


def _children(module: nn.Module) -> Iterator[nn.Module]:
    for child in nn.Module.children(module):
        yield from _children(child) if _is_wrapper(child) else [child]


def _named_tensors(model: nn.Module) -> Iterator[tuple[str, torch.Tensor]]:
    # A model may override these methods, for example to hide its frozen parameters.
    parameters, buffers = nn.Module.named_parameters(model), nn.Module.named_buffers(model)
    layers = (each for _, each in nn.Module.named_modules(model) if isinstance(each, _NormBase))
    statistics = {buffer for layer in layers for buffer in layer.buffers(recurse=False)}
    for name, tensor in itertools.chain(parameters, buffers):
        if not (is_lazy(tensor) or tensor.is_meta or tensor in statistics):
            yield name, tensor
