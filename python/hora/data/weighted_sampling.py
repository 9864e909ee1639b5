"""Which samples an epoch has, and in which order: random, but the same on all ranks."""

from __future__ import annotations

import operator
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import torch

from hora.errors import UsageError

__all__ = ["WeightedDraw", "per_sample_tensor", "stratified_order"]

# Steps of this size around a circle of length 1 visit all of it evenly. So does every n-th step,
# for n up to 16 and the usual numbers of ranks up to 1024: of 1500 sizes, the best in that. After 8
# steps of the golden ratio one is nearly back.
_STEP = 0.7061082223134817


@dataclass(frozen=True)
class WeightedDraw:
    """Samples drawn with a chance in proportion to their weights, or as often as these say.

    Not ``torch.multinomial``, which takes 2^24 samples at most.
    """

    weights: torch.Tensor
    count: int
    replacement: bool
    exact: bool = False

    @classmethod
    def checked(
        cls,
        weights: Sequence[float] | torch.Tensor,
        samples: int,
        count: int | None,
        again: bool,
        exact: bool,
    ) -> WeightedDraw:
        """The draw of ``count`` of ``samples``, each ``again`` and again or at most once."""
        if exact and not again:
            raise UsageError("exact=True draws samples again; replacement=False forbids it")
        known = per_sample_tensor("weights", weights, samples).double()
        if wrong := (~(known.isfinite() & (known >= 0))).nonzero().flatten().tolist():
            raise UsageError(
                f"weights[{wrong[0]}] is {known[wrong[0]].item()}; a weight is a finite number, 0 "
                "or more"
            )
        drawable = int(known.count_nonzero())
        if not drawable:
            raise UsageError("all weights are 0, so there is no sample to draw")
        most = samples if again else drawable
        if count is None:
            count = most
        with suppress(TypeError):
            count = operator.index(count)  # of what NumPy and PyTorch count with, too
        if not isinstance(count, int) or count < 1:
            raise UsageError(f"num_samples={count!r} is not a whole number, 1 or more")
        if not again and count > most:
            raise UsageError(
                f"num_samples={count} without replacement, but only {most} samples have a weight "
                "above 0"
            )
        return cls(known / known.max(), count, again, exact)

    def indices(self, generator: torch.Generator) -> torch.Tensor:
        """One epoch's samples, in random order."""
        if self.exact:
            # Whole numbers on a line of this length, on which each sample owns a piece.
            start = torch.rand(1, dtype=torch.double, generator=generator)
            ends = self.weights.cumsum(0)
            ends = (ends / ends[-1] * self.count + start).floor().long()
            drawn = torch.arange(len(ends)).repeat_interleave(ends.diff(prepend=ends.new_zeros(1)))
            return drawn[torch.randperm(self.count, generator=generator)]
        if self.replacement:
            ends = self.weights.cumsum(0)
            chances = torch.rand(self.count, dtype=torch.double, generator=generator)
            return torch.searchsorted(ends / ends[-1], chances, right=True)
        # The first to arrive, where each sample arrives at a rate of its weight.
        drawable = self.weights.nonzero().flatten()
        times = torch.empty(len(drawable), dtype=torch.double).exponential_(generator=generator)
        return drawable[(times / self.weights[drawable]).argsort()[: self.count]]


def per_sample_tensor(name: str, values: Any, samples: int) -> torch.Tensor:
    """The argument ``name`` as a tensor with one number for each sample."""
    try:
        known = torch.as_tensor(values)
    except (TypeError, ValueError, RuntimeError) as error:
        raise UsageError(f"{name} is not a list of numbers: {error}") from error
    if known.shape != (samples,):
        raise UsageError(
            f"{name} has the shape {tuple(known.shape)}; it takes one number for each of the "
            f"{samples} samples"
        )
    return known.detach().cpu()


def stratified_order(
    indices: torch.Tensor, classes: torch.Tensor, generator: torch.Generator
) -> torch.Tensor:
    """The same samples in an order in which every stretch has all classes in their proportions.

    So has every n-th sample, which is what a rank gets. ``classes`` has those of all samples. Each
    class owns an arc of a circle as long as its share; the order visits the circle evenly.
    """
    start = torch.rand(1, dtype=torch.double, generator=generator)
    visits = (start + torch.arange(len(indices), dtype=torch.double) * _STEP) % 1
    spread = torch.empty_like(indices)
    spread[visits.argsort()] = indices[classes[indices].argsort(stable=True)]
    return spread
