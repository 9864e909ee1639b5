"""Finds the tensors that are equal on all ranks, of which a host keeps only one copy."""

from __future__ import annotations

import zlib
from collections.abc import Mapping, Sequence
from typing import Any

import torch

from hora import _core, runtime
from hora.torch.elastic.distributed.ddp_state import synchronized_parameters
from hora.torch.elastic.state.shards import Shards
from hora.torch.optimizer import DistributedOptimizer
from hora.torch.optimizer.aliases import state_tensors
from hora.torch.optimizer.parameter_names import parameters_of
from hora.torch.optimizer_state import has_rank_local_state

_SAMPLED_PARAMETERS = 4


class ReplicatedTensors:
    """The parameters, states and gradients of the optimizers that step equally on all ranks.

    Attributes:
        digest: The checksum of the parameters.
        checksums: Numbers whose maxima over all ranks show which tensors are equal.
    """

    def __init__(self, objects: Mapping[str, Any], known: Mapping[int, int]) -> None:
        """``known`` holds the checksums that have been computed already, by parameter id."""
        parameters: list[torch.Tensor] = []
        states: list[list[torch.Tensor]] = []
        for optimizer in _synchronous_optimizers(list(objects.values())):
            own = parameters_of(optimizer)
            parameters += own
            states += [state_tensors(optimizer, [parameter]) for parameter in own]
        self._weights = [*parameters, *(tensor for state in states for tensor in state)]
        self.digest = _core.checksum([item for item in parameters if id(item) not in known])
        self.digest = (self.digest + sum(known.get(id(item), 0) for item in parameters)) % 2**32
        # Optimizer states can differ although the parameters are equal, for example after a join.
        # They then differ for all parameters, so it suffices to compare the smallest.
        by_size = sorted(zip(parameters, states, strict=True), key=lambda pair: pair[0].numel())
        sample = [state for _, state in by_size if state][:_SAMPLED_PARAMETERS]
        weights = self.digest + _core.checksum([tensor for state in sample for tensor in state])
        # Gradients are equal after a step, but not while the ranks accumulate them.
        found = {
            index: item.grad for index, item in enumerate(parameters) if _can_compare(item.grad)
        }
        self._gradients = list(found.values())
        sums = [(index, _core.checksum([gradient])) for index, gradient in found.items()]
        gradients = zlib.crc32(repr(sums).encode())
        self.checksums = [weights, -weights, gradients, -gradients]

    def addresses(self, maxima: Sequence[int]) -> set[int] | None:
        """Returns the addresses of the tensors that are equal, or None if there are none."""
        if maxima[0] != -maxima[1] or not self._weights:
            return None
        tensors: list[Any] = self._weights + (self._gradients if maxima[2] == -maxima[3] else [])
        return {item.data_ptr() for item in tensors if item.layout is torch.strided} - {0}


def _synchronous_optimizers(values: list[Any]) -> list[torch.optim.Optimizer]:
    if any(map(has_rank_local_state, values)):
        return []
    if any(isinstance(value, Shards) for value in values):
        return [value for value in values if isinstance(value, torch.optim.Optimizer)]
    modules = [value for value in values if isinstance(value, torch.nn.Module)]
    in_ddp = {
        id(item) for module in modules for item in synchronized_parameters(module, runtime.size())
    }
    return [value for value in values if _is_synchronous(value, in_ddp)]


def _is_synchronous(value: Any, in_ddp: set[int]) -> bool:
    if isinstance(value, DistributedOptimizer):
        return value.process_set.size() == runtime.size()
    is_optimizer = isinstance(value, torch.optim.Optimizer)
    return is_optimizer and in_ddp.issuperset(map(id, parameters_of(value)))


def _can_compare(gradient: torch.Tensor | None) -> bool:
    """Returns whether ``_core.checksum`` reads the gradient."""
    if gradient is None or gradient.layout is not torch.strided or gradient.is_complex():
        return False
    return gradient.is_cpu and gradient.is_contiguous() and type(gradient) is torch.Tensor
