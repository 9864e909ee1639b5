"""What torch.nn.utils.prune has left of a model's parameters: only that has to travel."""

from __future__ import annotations

from hashlib import blake2b
from typing import NamedTuple

import torch
from torch import nn

__all__ = ["Kept", "Masks"]


class Kept(NamedTuple):
    """The places of a parameter that are not pruned."""

    places: torch.Tensor  # of booleans
    # Has no numbers, but a shape that only these places have: as ranks compare the shapes of what
    # they send, it goes before what is taken from there.
    mark: torch.Tensor

    def taken_from(self, gradient: torch.Tensor) -> torch.Tensor:
        """What is there, in as many dimensions, since codecs leave vectors alone."""
        return gradient[self.places].view([1] * (gradient.dim() - 1) + [-1])

    def put_back(self, values: torch.Tensor) -> torch.Tensor:
        """The same among zeros."""
        return values.new_zeros(self.places.shape).masked_scatter_(self.places, values)


class Masks:
    """Knows the masks of a model's parameters as they are now: any step may bring others."""

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self._places: dict[torch.Tensor, list[tuple[nn.Module, str]]] = {}  # by parameter
        # What was made of the last mask of a parameter, and of which version.
        self._made: dict[torch.Tensor, tuple[torch.Tensor, int, Kept]] = {}

    def of(self, parameter: torch.Tensor) -> Kept | None:
        """None where nothing is pruned, and where several modules have the parameter."""
        if parameter not in self._places:
            self._look()
        places = self._places.setdefault(parameter, [])
        if len(places) != 1:
            return None
        ((module, name),) = places
        mask = module._buffers.get(f"{name}_mask")
        if mask is None or module._parameters.get(f"{name}_orig") is not parameter:
            return None
        known, version, kept = self._made.get(parameter, (None, 0, None))
        if kept is None or known is not mask or version != mask._version:
            kept = _kept(mask, parameter)
            self._made[parameter] = mask, mask._version, kept
        return kept

    def _look(self) -> None:
        found: dict[torch.Tensor, list[tuple[nn.Module, str]]] = {}
        for module in self._model.modules():
            for name, parameter in module._parameters.items():
                if parameter is not None:
                    found.setdefault(parameter, []).append((module, name.removesuffix("_orig")))
        self._places |= found


def _kept(mask: torch.Tensor, parameter: torch.Tensor) -> Kept:
    places = mask.detach() != 0
    digest = blake2b(places.cpu().contiguous().numpy().data, digest_size=7).digest()
    shape = 0, int.from_bytes(digest, "big")
    return Kept(places, parameter.detach().new_empty(shape))
