"""The state that a divided function reads besides its arguments, and that must stay equal.

The *models* of a call are the divided module, the modules among the arguments, and those to which
a divided function refers by name. The call compares a sample of their tensors and of the other
parameters that its gradients reach. It also makes two kinds of state equal that PyTorch itself
derives from one rank's rows or random numbers: running statistics, and lazy parameters.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any, NoReturn

import torch
from torch import nn
from torch.nn.modules.batchnorm import _BatchNorm

from hora import runtime
from hora.core.ops import reset_count
from hora.errors import UsageError
from hora.process_sets import global_process_set
from hora.torch.divided.checks.inventory import (
    TENSORS_PER_CALL,
    Inventory,
    Layer,
    Slot,
    every_nth,
    is_uninitialized,
)
from hora.torch.divided.checks.references import References
from hora.torch.divided.checks.state_sample import StateSample, with_parameter_remedy
from hora.torch.divided.checks.unnamed_parameters import UnnamedParameters
from hora.torch.divided.leaves import Leaf
from hora.torch.divided.optimizers import (
    DIVIDED_CALL_REMEDY,
    ReplicaCheck,
    statistics_of,
    wrapped_models,
)
from hora.torch.divided.scope import layer_collective
from hora.torch.operations.gather_scatter import allgather
from hora.torch.state import broadcast_model_tensors
from hora.torch_patches.dynamo import never_compile

_BUFFER_REMEDY = (
    "If the function has computed it from one rank's rows, compute the update with hvd.batch_sum "
    "or hvd.batch_mean, or after the call from a result. Register a cache with persistent=False. "
    "If it is random, call hvd.set_seed(0) before the script creates the model. Initialize a layer "
    "that depends on data, such as ActNorm, with one call of model.module on a whole batch"
)
_STATISTIC_REMEDY = (
    "The layer reads it in eval() mode. Before the evaluation, call "
    "hvd.broadcast_parameters(model) on all ranks. Or train with wrap_optimizer, which averages "
    "the running statistics unless average_running_stats is False"
)
_OBSERVER_REMEDY = (
    "An observer for quantization has seen only one rank's rows. Update the observers in an "
    "undivided pass, in each step or now and then: model.apply(enable_observer), then "
    "model.module(inputs) under torch.no_grad(), and then model.apply(disable_observer) before the "
    "divided call"
)
_OBSERVER_CLASSES = frozenset({"FakeQuantizeBase", "ObserverBase"})  # of torch.ao and of torchao


class _History:
    """What the calls of the current group of ranks have found. Not thread-safe.

    Attributes:
        trained_layers: The normalization layers that have trained since their last evaluation.
        unnamed: The parameters that calls have reached outside their models.
    """

    def __init__(self) -> None:
        self.trained_layers: set[Layer] = set()
        self.unnamed = UnnamedParameters()
        self._inventories: dict[tuple[Any, ...], Inventory] = {}
        self._group = reset_count()
        ReplicaCheck.is_read_by_divided_calls = self._has_any

    def inventory_of(self, models: Mapping[str, nn.Module]) -> Inventory:
        """Returns the inventory of the models for one call."""
        if self._group != reset_count():  # a new rank has no history either
            self._group = reset_count()
            self.trained_layers, self.unnamed, self._inventories = set(), UnnamedParameters(), {}
        key = (*(models if len(models) > 1 else ()), *map(id, models.values()))
        inventory = self._inventories.get(key)
        if inventory is None or not inventory.is_alive:
            self._inventories = {x: y for x, y in self._inventories.items() if y.is_alive}
            self.trained_layers = {each for each in self.trained_layers if each() is not None}
            inventory = self._inventories[key] = Inventory(models)
        inventory.count_call()
        return inventory

    def _has_any(self, parameter_ids: set[int]) -> bool:
        alive = (each for each in self._inventories.values() if each.is_alive)
        return any(not parameter_ids.isdisjoint(each.parameter_ids) for each in alive)


_history = _History()


class ModelState:
    """The state of one call. Call ``prepare``, the function, ``sample`` and ``finish``."""

    def __init__(self, name: str, function: Any, arguments: Iterable[Leaf], number: int) -> None:
        """``name`` is the prefix of the operations, and ``number`` that of the call."""
        self._name = name
        self._number = number
        given = ((each.name, each.value) for each in arguments if each.dim is None)
        references = References(function, given)
        self._tensors = references.tensors
        self.models = list(references.modules.values())
        self._is_module = isinstance(function, nn.Module)
        self._has_models = bool(references.modules)
        self._inventory = _history.inventory_of(references.modules)
        self._to_average: list[Layer] = []

    def trainable_tensors(self) -> list[torch.Tensor]:
        """Returns the leaves to which the function refers, in the same order on all ranks."""
        inventory = self._inventory
        return [*inventory.parameters(), *self._tensors.values(), *inventory.unregistered_leaves()]

    def ddp_models(self) -> list[nn.Module]:
        """Returns the modules of DDP in the call's models."""
        return [model for each in self._inventory.ddp_models if (model := each()) is not None]

    def reject_batch_norm(self, stack: ExitStack) -> None:
        """Makes the ``BatchNorm`` layers in training mode raise, until ``stack`` is closed."""
        for inventory in self._inventory, *(() if self._is_module else _wrapped_models().values()):
            for reference, path in inventory.norm_layers.items():
                if isinstance(layer := reference(), _BatchNorm) and layer.training:
                    stack.enter_context(layer.register_forward_pre_hook(partial(_reject, path)))

    def prepare(self, stack: ExitStack) -> None:
        """Equalizes the state that the function will read, until ``stack`` is closed.

        Collective if a normalization layer has trained in an earlier call, and now evaluates.
        """
        for reference in self._inventory.lazy_layers:
            if (layer := reference()) is not None and is_uninitialized(layer):
                _BroadcastOnFirstUse(layer, stack)
        if not self._inventory.norm_layers:
            return
        frozen = _in_mode(self._inventory.averaged_layers().before_eval, is_training=False)
        if due := list(filter(_history.trained_layers.__contains__, frozen)):
            _history.trained_layers.difference_update(due)
            _await_ranks(f"the first evaluation of {len(due)} normalization layers", len(due))
            self._average(due, 1.0)

    def sample(self, leaves: Sequence[torch.Tensor]) -> StateSample:
        """Returns the values to compare. The gradients of the results reach ``leaves``."""
        sample, inventory = StateSample(self._name, self._number), self._inventory
        layers = []
        if runtime.size() > 1:
            with torch._C._DisableAutocast(), torch._C.DisableTorchFunction():
                self._add_models(sample, inventory, "")
                if not (known := inventory.parameter_ids).issuperset(map(id, leaves)):
                    self._add_leaves(sample, [each for each in leaves if id(each) not in known])
            if inventory.norm_layers:
                layers = _in_mode(inventory.averaged_layers().after_call, is_training=True)

        def agree(is_equal: bool) -> None:  # a rank may not have freed an optimizer yet
            self._to_average = layers if is_equal else []

        sample.listen(sample.add_count("normalization layers", len(layers)), agree)
        return sample

    def finish(self, rows: int) -> None:
        """Averages the statistics that no optimizer averages, by the ranks' rows. Collective."""
        if self._inventory.norm_layers:
            layers = self._inventory.averaged_layers().before_eval
            _history.trained_layers.update(_in_mode(layers, is_training=True))
        if self._to_average:
            self._average(self._to_average, rows)

    def _average(self, references: list[Layer], weight: float) -> None:
        layers = (layer for each in references if (layer := each()) is not None)
        buffers = [statistics_of(each) or {} for each in layers]
        name = f"{self._name}.running statistics"
        self._inventory.packs.average(name, buffers, weight, global_process_set)

    def _add_models(self, sample: StateSample, inventory: Inventory, prefix: str) -> None:
        for slot, tensor in inventory.sample(self._number):
            sample.add(f"{prefix}{slot.prefix}{slot.name}", tensor, partial(_describe, slot))

    def _add_leaves(self, sample: StateSample, leaves: list[torch.Tensor]) -> None:
        """Adds some of the leaves that belong to none of the call's models."""
        names = {id(tensor): name for name, tensor in self._tensors.items()}
        named = [each for each in leaves if id(each) in names]
        for leaf in named[every_nth(len(named), TENSORS_PER_CALL, self._number)]:
            subject = f"the tensor '{names[id(leaf)]}'"
            sample.add(subject, leaf, partial(with_parameter_remedy, subject))
        unnamed = [x for x in leaves if type(x) is nn.Parameter and id(x) not in names]
        if not unnamed:
            return
        _history.unnamed.add_to(sample, unnamed, is_whole_model=not self._has_models)
        for number, inventory in _wrapped_models().items():
            if not inventory.parameter_ids.isdisjoint(map(id, unnamed)):
                self._add_models(sample, inventory, f"optimizer {number} ")


def _wrapped_models() -> dict[int, Inventory]:
    """Returns the inventory of each wrapped model, by the number of its optimizer."""
    wrapped = (each for each in wrapped_models() if each.has_all_ranks)
    return {each.number: _history.inventory_of(dict(each.model.parts())) for each in wrapped}


def _in_mode(layers: list[Layer], *, is_training: bool) -> list[Layer]:
    return [each for each in layers if getattr(each(), "training", None) == is_training]


def _await_ranks(place: str, count: int) -> None:
    """Raises on all ranks unless all get here, with the same ``count``. Collective."""
    with layer_collective(place, "data_parallel.state", global_process_set) as operation:
        allgather(torch.empty(0, count, device="cpu"), operation)


class _BroadcastOnFirstUse:
    """A hook that follows the one in which a lazy module draws its parameters, and then ends."""

    def __init__(self, layer: nn.Module, stack: ExitStack) -> None:
        self._handle = stack.enter_context(layer.register_forward_pre_hook(self))

    @never_compile
    def __call__(self, layer: nn.Module, _inputs: object) -> None:
        self._handle.remove()
        _await_ranks(f"the first call of a {type(layer).__name__}", 0)
        tensors = [*layer.named_parameters(recurse=False), *layer.named_buffers(recurse=False)]
        broadcast_model_tensors(tensors, 0, global_process_set)


def _describe(slot: Slot) -> tuple[str, str]:
    subject = f"the {slot.kind} '{slot.prefix}{slot.name}'"
    if not _OBSERVER_CLASSES.isdisjoint(each.__name__ for each in type(slot.layer()).__mro__):
        return subject, _OBSERVER_REMEDY
    remedies = {"parameter": DIVIDED_CALL_REMEDY, "buffer": _BUFFER_REMEDY}
    return subject, remedies.get(slot.kind, _STATISTIC_REMEDY)


@never_compile
def _reject(path: str, _layer: nn.Module, _inputs: object) -> NoReturn:
    raise UsageError(
        f"data_parallel: the BatchNorm layer {path!r} is in training mode. With mask, it would "
        "normalize rows of similar lengths without their padding, which biases it. Remove mask "
        "and call hvd.convert_sync_batchnorm(model), put the layer in eval() mode, or use "
        "LayerNorm or GroupNorm"
    )
