"""Masks of ``torch.nn.utils.prune``, used to send only the unpruned part of a gradient."""

from __future__ import annotations

from hashlib import blake2b
from typing import NamedTuple

import torch
from torch import nn


class UnprunedIndices(NamedTuple):
    """The elements of a parameter that are not pruned."""

    mask: torch.Tensor  # boolean
    # An empty tensor whose shape is a hash of the mask. It is sent before the values, so that the
    # engine's shape check detects ranks with different masks.
    fingerprint: torch.Tensor
    numel: int  # the number of unpruned elements

    def select(self, gradient: torch.Tensor) -> torch.Tensor:
        """Returns the unpruned values. Keeps the dimension count, because codecs skip vectors."""
        # On a GPU, indexing with a mask would wait for the size of the result.
        values = gradient.take(self._flat_indices()) if gradient.is_cuda else gradient[self.mask]
        return values.view([1] * (gradient.dim() - 1) + [-1])

    def scatter(self, values: torch.Tensor) -> torch.Tensor:
        """Returns a tensor with ``values`` at the unpruned elements and zeros elsewhere."""
        return values.new_zeros(self.mask.shape).masked_scatter_(self.mask, values)

    def _flat_indices(self) -> torch.Tensor:
        if not self.numel:  # older releases of PyTorch crash on an empty mask
            return self.mask.new_empty(0, dtype=torch.int64)
        return self.mask.flatten().nonzero_static(size=self.numel)


class PruningMasks:
    """Looks up the current masks of a model's parameters, which may change in any step."""

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self._owners: dict[torch.Tensor, list[tuple[nn.Module, str]]] = {}  # by parameter
        # By parameter: the last mask, its version, and the indices derived from it.
        self._cache: dict[torch.Tensor, tuple[torch.Tensor, int, UnprunedIndices]] = {}

    def get(self, parameter: torch.Tensor) -> UnprunedIndices | None:
        """Returns None if the parameter is not pruned or belongs to several modules."""
        if parameter not in self._owners:
            self._find_owners()
        owners = self._owners.setdefault(parameter, [])
        if len(owners) != 1:
            return None
        ((module, name),) = owners
        mask = module._buffers.get(f"{name}_mask")
        if mask is None or module._parameters.get(f"{name}_orig") is not parameter:
            return None
        cached_mask, version, unpruned = self._cache.get(parameter, (None, 0, None))
        if unpruned is None or cached_mask is not mask or version != mask._version:
            unpruned = _unpruned_indices(mask, parameter)
            self._cache[parameter] = mask, mask._version, unpruned
        return unpruned

    def _find_owners(self) -> None:
        found: dict[torch.Tensor, list[tuple[nn.Module, str]]] = {}
        for module in self._model.modules():
            for name, parameter in module._parameters.items():
                if parameter is not None:
                    found.setdefault(parameter, []).append((module, name.removesuffix("_orig")))
        self._owners |= found


def _unpruned_indices(mask: torch.Tensor, parameter: torch.Tensor) -> UnprunedIndices:
    mask = mask.detach() != 0
    on_host = mask.cpu().contiguous()
    digest = blake2b(on_host.numpy().data, digest_size=7).digest()
    shape = 0, int.from_bytes(digest, "big")
    return UnprunedIndices(mask, parameter.detach().new_empty(shape), int(on_host.count_nonzero()))
