"""Adapters that save and load each kind of object that a commit restores in place.

A saved object has two parts: its *state*, which is its ``state_dict``, and the *extra* values that
a training step also depends on, such as gradients. Checkpoints of release 0.1 have no extra values.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Mapping
from typing import Any, ClassVar

import numpy
import torch
from torch.amp.grad_scaler import OptState

from hora.data import DistributedDataLoader, DistributedSampler
from hora.errors import UsageError
from hora.process_sets import ProcessSet
from hora.torch.elastic.distributed.fsdp import has_shards, uses_dtensors
from hora.torch.elastic.state.in_place import can_overwrite
from hora.torch.elastic.state.random_state import get_random_state, set_random_state
from hora.torch.elastic.state.shards import Shards
from hora.torch.operations.broadcasts import broadcast_
from hora.torch.operations.devices import receiving_gpu
from hora.torch.operations.tensors import gradient_dtype

Extra = dict[str, Any]
# Calls a function on the root rank and returns its result on all ranks of the process set.
Share = Callable[[Callable[[], Any]], Any]


class Entry:
    """Adapts an object with ``state_dict`` and ``load_state_dict``. Holds no state of its own.

    Attributes:
        name: The object's name in the state.
        value: The object.
        objects: All objects of the state, by name.
        order: Entries are loaded in ascending order.
        is_per_rank: Whether each rank keeps its own state, from the first synchronization on.
    """

    order: ClassVar[int] = 2
    types: ClassVar[type | tuple[type, ...]] = ()  # if set, ``accepts`` takes only their instances
    is_per_rank = False

    def __init__(self, name: str, value: Any, objects: Mapping[str, Any]) -> None:
        self.name = name
        self.value = value
        self.objects = objects

    @classmethod
    def accepts(cls, value: Any) -> bool:
        """Returns whether this class can save and load the object."""
        if cls.types:
            return isinstance(value, cls.types)
        return hasattr(value, "state_dict") and hasattr(value, "load_state_dict")

    @property
    def is_sharded(self) -> bool:
        """Whether each rank holds a different part, so that no rank can be added or lost."""
        return has_shards(self.value) or (uses_dtensors() and has_shards(self.capture()))

    @property
    def refers_to_parts(self) -> bool:
        """Whether the ``state_dict`` may hold parameters or buffers that another entry saves."""
        return type(self) is Entry

    def before_capture(self) -> None:
        """Completes background work that changes any object of the state."""

    def capture(self) -> tuple[Any, Extra]:
        """Returns the state and the extra values. They may share memory with the object."""
        return self.value.state_dict(), {}

    def before_load(self) -> None:
        """Discards the step in progress. Must succeed after a rank has failed."""

    def load(self, state: Any, extra: Extra | None) -> None:
        """Loads a result of ``capture``. Raises ``UsageError`` if it does not fit the object."""
        self.value.load_state_dict(state)

    def adopt(self, state: Any, extra: Extra) -> None:
        """Loads a peer's result of ``capture`` on a rank that has no saved state."""
        self.load(state, extra)

    def broadcast(self, root: int, process_set: ProcessSet, share: Share) -> None:
        """Copies the root's state to the other ranks of the set before training. Collective."""
        self.load(share(lambda: self.capture()[0]), None)

    def align(self, share: Share) -> None:
        """Copies the root's values that must be equal on all ranks of a resized group."""
        self.load(*share(self.capture))

    def before_interrupt(self) -> None:
        """Runs before ``HostsUpdatedInterrupt`` ends the script's loops, and the state is saved."""

    def after_sync(self) -> None:
        """Prepares the first step in a group. Collective."""

    def after_call(self) -> None:
        """Runs when a training function has returned."""

    def parameters(self) -> Iterable[torch.Tensor]:
        """Returns the trainable tensors that the object owns or updates."""
        return ()


class RankLocalEntry(Entry):
    """An entry whose value each rank keeps when the group is resized."""

    def align(self, share: Share) -> None:
        """Keeps this rank's value."""


class PerRankEntry(Entry):
    """A position in a sequence of samples or random numbers, of which each rank has its own."""

    is_per_rank = True

    @property
    def is_count(self) -> bool:
        """Whether the position is a number of steps, and is therefore valid for any rank."""
        return False

    @property
    def has_fixed_shard(self) -> bool:
        """Whether a change of the ranks may skip or repeat samples."""
        return False


class ParameterEntry(RankLocalEntry):
    """A trainable tensor outside a module."""

    order = 0

    @classmethod
    def accepts(cls, value: Any) -> bool:
        """Accepts parameters and leaf tensors that require grad."""
        is_trainable = isinstance(value, torch.Tensor) and value.is_leaf and value.requires_grad
        return is_trainable or isinstance(value, torch.nn.Parameter)

    def capture(self) -> tuple[Any, Extra]:
        """Returns the values, and the gradient and ``requires_grad``."""
        return self.value.detach(), capture_gradients({"": self.value})

    def load(self, state: Any, extra: Extra | None) -> None:
        """Overwrites the tensor."""
        load_parameter(self.name, self.value, state)
        if extra:
            load_gradients({"": self.value}, extra)

    def broadcast(self, root: int, process_set: ProcessSet, share: Share) -> None:
        """Broadcasts the values in place."""
        broadcast_(self.value.detach(), root, f"hora.elastic.{self.name}", process_set)

    def parameters(self) -> Iterable[torch.Tensor]:
        """Returns the tensor."""
        return [self.value]


class GeneratorEntry(PerRankEntry):
    """A random number generator of PyTorch, NumPy or Python."""

    @classmethod
    def accepts(cls, value: Any) -> bool:
        """Accepts generators, except ``random.SystemRandom``, which has no state."""
        kinds = torch.Generator, numpy.random.Generator, numpy.random.RandomState, random.Random
        return isinstance(value, kinds) and not isinstance(value, random.SystemRandom)

    def capture(self) -> tuple[Any, Extra]:
        """Returns the generator's state."""
        if isinstance(self.value, numpy.random.Generator):
            return self.value.bit_generator.state, {}
        if isinstance(self.value, numpy.random.RandomState):
            return self.value.get_state(legacy=False), {}
        is_python = isinstance(self.value, random.Random)
        return self.value.getstate() if is_python else self.value.get_state(), {}

    def load(self, state: Any, extra: Extra | None) -> None:
        """Sets the generator's state."""
        if isinstance(self.value, numpy.random.Generator):
            self.value.bit_generator.state = state
        elif isinstance(self.value, random.Random):
            self.value.setstate(state)
        else:
            self.value.set_state(state)


class RandomStateEntry(PerRankEntry):
    """One global generator. The entry's value is that generator's item of ``GENERATOR_KEYS``."""

    def capture(self) -> tuple[Any, Extra]:
        """Returns the generator's state, or None for a GPU that the process does not use."""
        return get_random_state().get(self.value), {}

    def load(self, state: Any, extra: Extra | None) -> None:
        """Sets the generator's state."""
        if state is not None:
            set_random_state(get_random_state() | {self.value: state})


class ScalerEntry(RankLocalEntry):
    """A ``GradScaler``, which records each optimizer's progress until ``update()``."""

    @classmethod
    def accepts(cls, value: Any) -> bool:
        """Accepts enabled scalers; a disabled one has no state."""
        return isinstance(value, torch.amp.GradScaler) and value.is_enabled()

    def capture(self) -> tuple[Any, Extra]:
        """Returns the scale, and the overflow flags of the optimizers."""
        names = {id(value): name for name, value in self.objects.items()}
        optimizers = {}
        for key, record in self.value._per_optimizer_states.items():
            if key not in names:
                raise UsageError(
                    f"commit: '{self.name}' has unscaled the gradients of an optimizer that is not "
                    "in the state. Add that optimizer, or commit after scaler.update()"
                )
            flags = list(record["found_inf_per_device"].values())
            optimizers[names[key]] = record["stage"].value, flags
        scale = self.value._scale
        is_cuda = None if scale is None else scale.is_cuda
        return self.value.state_dict(), {"optimizers": optimizers, "is_cuda": is_cuda}

    def load(self, state: Any, extra: Extra | None) -> None:
        """Loads the scale and replaces the records of an interrupted step."""
        scaler = self.value
        scaler.load_state_dict(state)
        if extra is None:
            return
        if scaler._scale is None and extra["is_cuda"] is not None:  # update() needs the tensor
            is_cuda = extra["is_cuda"] and torch.cuda.is_available()
            scaler._lazy_init_scale_growth_tracker(
                receiving_gpu() if is_cuda else torch.device("cpu")
            )
        scaler._per_optimizer_states.clear()
        for name, (stage, flags) in extra["optimizers"].items():
            scaler._per_optimizer_states[id(self.objects[name])] = {
                "stage": OptState(stage),
                "found_inf_per_device": {flag.device: flag for flag in flags},
            }


class _ResumableEntry(Entry):
    """An object with a sampler of hora, whose ``set_epoch`` may keep a loaded position."""

    @property
    def sampler(self) -> DistributedSampler:
        """The sampler that holds the position."""
        value = self.value
        if isinstance(value, Shards):
            return value._sampler
        return value._order if isinstance(value, DistributedDataLoader) else value

    def capture(self) -> tuple[Any, Extra]:
        """Returns the position, and whether ``set_epoch`` resumes at it."""
        return self.value.state_dict(), {"is_open": self.sampler._is_open}

    def load(self, state: Any, extra: Extra | None) -> None:
        """Loads the position."""
        self.value.load_state_dict(state)
        if extra is not None:
            self.sampler._set_resumable(extra.get("is_open", True))

    def after_call(self) -> None:
        """Lets the next training function start the same epoch again."""
        self.sampler._set_resumable(False)


class SamplerEntry(_ResumableEntry):
    """A sampler or data loader of hora, which can resume a pass."""

    types = DistributedSampler, DistributedDataLoader

    def capture(self) -> tuple[Any, Extra]:
        """Also returns whether a pass has started."""
        state, extra = super().capture()
        return state, {"is_in_pass": self.sampler._has_started_pass(), **extra}

    def load(self, state: Any, extra: Extra | None) -> None:
        """Also restores whether a pass has started."""
        super().load(state, extra)
        if extra is not None:
            self.sampler._is_in_pass = extra["is_in_pass"]
            if isinstance(self.value, DistributedDataLoader):  # an uninterrupted job goes on alike
                self.value._warns_of_closed_epoch = False


class ShardsEntry(_ResumableEntry):
    """``Shards``, an iterable whose position is equal on all ranks and valid for any size."""

    types = Shards


def capture_gradients(parameters: Mapping[str, torch.Tensor]) -> Extra:
    """Returns the gradients and the names of the frozen parameters."""
    gradients = {name: item.grad for name, item in parameters.items()}
    return {
        "gradients": {name: item.detach() for name, item in gradients.items() if item is not None},
        "frozen": [name for name, item in parameters.items() if not item.requires_grad],
    }


def load_gradients(parameters: Mapping[str, torch.Tensor], extra: Extra) -> None:
    """Loads a result of ``capture_gradients``."""
    frozen = set(extra["frozen"])
    for name, parameter in parameters.items():
        parameter.requires_grad_(name not in frozen)
        saved = extra["gradients"].get(name)
        if saved is None:
            parameter.grad = None
        elif saved.layout is not torch.strided:
            parameter.grad = saved.to(parameter.device)
        elif parameter.grad is not None and can_overwrite(parameter.grad, saved):
            parameter.grad.copy_(saved)  # the gradient may be a view of a bucket
        else:
            gradient = torch.empty_like(parameter, dtype=gradient_dtype(parameter))
            parameter.grad = gradient.copy_(saved)


def load_parameter(name: str, parameter: torch.Tensor, saved: Any) -> None:
    """Overwrites a parameter. Raises ``UsageError`` unless ``saved`` is a tensor of its shape."""
    shape = list(saved.shape) if isinstance(saved, torch.Tensor) else type(saved).__name__
    if shape != list(parameter.shape):
        raise UsageError(f"size mismatch for {name}: {shape}, expected {list(parameter.shape)}")
    parameter.detach().copy_(saved)
