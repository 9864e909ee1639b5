"""Weighted and stratified sampling that gives the same order on all ranks."""

from __future__ import annotations

import operator
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import torch

from hora.errors import UsageError

# Step of a low-discrepancy sequence on the unit circle, the best of 1500 candidates. Every n-th
# element is also evenly spread, for n up to 16 and for common rank counts up to 1024. The golden
# ratio is unsuitable, because 8 such steps nearly return to the start.
_STEP = 0.7061082223134817


@dataclass(frozen=True)
class WeightedDraw:
    """Draws samples in proportion to their weights, on average or exactly.

    ``torch.multinomial`` is not used because it is limited to 2^24 samples.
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
        replacement: bool,
        exact: bool,
    ) -> WeightedDraw:
        """Validates the arguments for drawing ``count`` out of ``samples`` samples."""
        if exact and not replacement:
            raise UsageError("exact=True may repeat samples and requires replacement=True")
        tensor = per_sample_tensor("weights", weights, samples).double()
        if invalid := (~(tensor.isfinite() & (tensor >= 0))).nonzero().flatten().tolist():
            index = invalid[0]
            raise UsageError(f"weights[{index}] is {tensor[index].item()}; must be finite and >= 0")
        drawable = int(tensor.count_nonzero())
        if not drawable:
            raise UsageError("all weights are 0, so there is no sample to draw")
        max_count = samples if replacement else drawable
        if count is None:
            count = max_count
        with suppress(TypeError):
            count = operator.index(count)  # also accepts NumPy and PyTorch integers
        if not isinstance(count, int) or count < 1:
            raise UsageError(f"num_samples={count!r} must be a positive integer")
        if not replacement and count > max_count:
            raise UsageError(
                f"num_samples={count} without replacement, but only {max_count} samples have a "
                "weight above 0"
            )
        return cls(tensor / tensor.max(), count, replacement, exact)

    def indices(self, generator: torch.Generator) -> torch.Tensor:
        """Returns the sample indices of one epoch in random order."""
        if self.exact:
            # Systematic sampling: each sample is drawn once per integer in its interval.
            start = torch.rand(1, dtype=torch.double, generator=generator)
            ends = self.weights.cumsum(0)
            ends = (ends / ends[-1] * self.count + start).floor().long()
            drawn = torch.arange(len(ends)).repeat_interleave(ends.diff(prepend=ends.new_zeros(1)))
            return drawn[torch.randperm(self.count, generator=generator)]
        if self.replacement:
            ends = self.weights.cumsum(0)
            uniform = torch.rand(self.count, dtype=torch.double, generator=generator)
            return torch.searchsorted(ends / ends[-1], uniform, right=True)
        # Exponential race: draw arrival times with the weights as rates, and take the earliest.
        drawable = self.weights.nonzero().flatten()
        times = torch.empty(len(drawable), dtype=torch.double).exponential_(generator=generator)
        return drawable[(times / self.weights[drawable]).argsort()[: self.count]]


def per_sample_tensor(name: str, values: Any, samples: int) -> torch.Tensor:
    """Converts the argument ``name`` to a CPU tensor with one number per sample."""
    try:
        tensor = torch.as_tensor(values)
    except (TypeError, ValueError, RuntimeError) as error:
        raise UsageError(f"{name} is not a list of numbers: {error}") from error
    if tensor.shape != (samples,):
        raise UsageError(
            f"{name} has the shape {tuple(tensor.shape)}; it takes one number for each of the "
            f"{samples} samples"
        )
    return tensor.detach().cpu()


def stratified_order(
    indices: torch.Tensor, classes: torch.Tensor, generator: torch.Generator
) -> torch.Tensor:
    """Reorders ``indices`` so that every window contains the classes in their overall proportions.

    The same holds for every n-th index, which is a rank's shard. ``classes`` has the labels of the
    whole dataset. Each class gets an arc of a circle, and the order visits the circle evenly.
    """
    start = torch.rand(1, dtype=torch.double, generator=generator)
    visits = (start + torch.arange(len(indices), dtype=torch.double) * _STEP) % 1
    spread = torch.empty_like(indices)
    spread[visits.argsort()] = indices[classes[indices].argsort(stable=True)]
    return spread
