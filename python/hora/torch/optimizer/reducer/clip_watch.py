"""Detects that a script clips gradients that it has assigned, and that are therefore local."""

from __future__ import annotations

import weakref
from typing import NamedTuple

import torch

from hora.torch.operations.checksums import gpu_checksum
from hora.torch.optimizer.reducer.gradient_memory import gradient_checksum
from hora.torch.optimizer.reducer.phase import IDLE_PHASES, LOCAL_PHASES, StepPhase
from hora.torch.optimizer.reducer.tracked_parameters import TrackedParameters
from hora.torch_patches.clipping_calls import patch_clipping
from hora.torch_patches.dynamo import never_compile


class Clipping(NamedTuple):
    """The clipping of assigned gradients. It is harmless if all ranks have the same checksum."""

    checksum: int  # of the gradients before the clipping
    has_effect: bool


class ClipWatch:
    """Watches the gradients of one reducer, from ``start`` until ``stop``. Not thread-safe."""

    def __init__(self, parameters: TrackedParameters, step: StepPhase) -> None:
        self._parameters = parameters
        self._step = step
        self._clipped: dict[int, weakref.ref[torch.Tensor]] = {}  # by parameter index
        self._checksum = 0

    def start(self) -> None:
        """Starts to watch."""
        patch_clipping(_before_clipping)
        _watches.add(self)

    def stop(self) -> None:
        """Ends the watch, which reads the gradients."""
        _watches.discard(self)

    def forget(self) -> None:
        """Records that the script has discarded the gradients, or that a vote has seen them."""
        self._clipped = {}

    def find(self) -> Clipping | None:
        """Returns the clipping of the present gradients, if any."""
        if not (clipped := self._clipped):
            return None
        gradients = self._gradients(list(clipped))
        if any(gradients.get(index) is not each() for index, each in clipped.items()):
            return None
        return Clipping(self._checksum, _checksum_of(gradients) != self._checksum)

    def before_clipping(self, tensors: list[torch.Tensor]) -> None:
        """Records the assigned gradients among ``tensors``."""
        phase = self._step.phase
        if phase in LOCAL_PHASES:  # the reducer detects every change after a backward pass
            return
        assigned = self._parameters.records.assigned(includes_modified=phase in IDLE_PHASES)
        if not (gradients := self._gradients(assigned)):
            return
        ids = set(map(id, tensors))
        gradients = {index: each for index, each in gradients.items() if id(each) in ids}
        is_recorded = self._clipped and all(each() is not None for each in self._clipped.values())
        if gradients and not is_recorded:
            self._clipped = {index: weakref.ref(each) for index, each in gradients.items()}
            self._checksum = _checksum_of(gradients)

    def _gradients(self, indices: list[int]) -> dict[int, torch.Tensor]:
        states = self._parameters.states
        return {i: each for i in indices if (each := states[i].parameter.grad) is not None}


_watches: weakref.WeakSet[ClipWatch] = weakref.WeakSet()


@never_compile
def _before_clipping(tensors: list[torch.Tensor]) -> None:
    for watch in list(_watches):
        watch.before_clipping(tensors)


def _checksum_of(gradients: dict[int, torch.Tensor]) -> int:
    on_gpu = {
        index: each.detach()
        for index, each in gradients.items()
        if each.is_cuda and type(each) is torch.Tensor and not each.is_sparse
    }
    total = sum(gradient_checksum(each) for i, each in gradients.items() if i not in on_gpu)
    return total + (gpu_checksum(on_gpu.values()) if on_gpu else 0)
