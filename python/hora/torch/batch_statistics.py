"""Mean and variance of the batches of all ranks together, and what is normalised with them.

Each rank sends the count, mean and sum of squared deviations of its channels, in one allgather; all
ranks combine them in the same order (Chan's parallel algorithm, in double precision), so batches of
different sizes are exact and large means lose no digits. The backward pass is one allreduce.
"""

from __future__ import annotations

from typing import Any, cast

import torch
from torch.autograd.function import once_differentiable
from torch.nn import functional

from hora.ops import ReduceOp
from hora.process_sets import ProcessSet
from hora.torch.operations.allreduces import allreduce_
from hora.torch.operations.gather_scatter import allgather

__all__ = ["normalised"]


def sync_normalize(*arguments: Any) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor, int]:
    """The arguments of ``_Normalise``; the output, the channels' mean and variance, the count."""
    return cast(
        tuple[torch.Tensor, torch.Tensor, torch.Tensor, int],
        _Normalise.apply(*arguments),  # type: ignore[no-untyped-call]
    )


class _Normalise(torch.autograd.Function):
    @staticmethod
    def forward(  # noqa: PLR0917 - autograd passes no keywords
        ctx: Any,
        input: torch.Tensor,
        weight: torch.Tensor | None,
        bias: torch.Tensor | None,
        eps: float,
        name: str,
        process_set: ProcessSet,
    ) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor, int]:
        wide = _wide(input)
        mean, variance, count = _statistics(wide, name, process_set)
        deviation = torch.rsqrt(variance + eps).to(wide.dtype)
        centre = mean.to(wide.dtype)
        result = functional.batch_norm(
            wide, centre, variance.to(wide.dtype), _as(weight, wide), _as(bias, wide), eps=eps
        )
        ctx.save_for_backward(input, weight, centre, deviation)
        ctx.count, ctx.name, ctx.process_set = count, name, process_set
        ctx.mark_non_differentiable(mean, variance)
        ctx.set_materialize_grads(False)
        return result.to(input.dtype), mean, variance, count

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, gradient: torch.Tensor | None, *_: Any) -> tuple[Any, ...]:
        input, weight, centre, deviation = ctx.saved_tensors
        if gradient is None:
            gradient = torch.zeros_like(input)
        channels = _channels(input)
        normal = (_wide(input) - channels(centre)) * channels(deviation)
        wide = _wide(gradient)
        axes = _axes(input)
        sums = torch.stack([wide.sum(axes), (wide * normal).sum(axes)])
        for_bias, for_weight = sums.clone()
        for_input = None
        if ctx.needs_input_grad[0]:
            allreduce_(sums, name=f"{ctx.name}.grad", op=ReduceOp.SUM, process_set=ctx.process_set)
            means = sums / ctx.count
            scale = deviation if weight is None else deviation * _as(weight, wide)
            for_input = wide - channels(means[0]) - normal * channels(means[1])
            for_input = (for_input * channels(scale)).to(input.dtype)
        if weight is None:
            return for_input, None, None, None, None, None
        return for_input, for_weight.to(weight.dtype), for_bias.to(weight.dtype), None, None, None


def _statistics(
    wide: torch.Tensor, name: str, process_set: ProcessSet
) -> tuple[torch.Tensor, torch.Tensor, int]:
    """Mean and biased variance per channel over all ranks, as float64, and how many values."""
    own = wide.numel() // wide.shape[1] if wide.shape[1] else 0
    row = torch.zeros(1 + 2 * wide.shape[1], dtype=torch.float64, device=wide.device)
    if own:
        variance, mean = torch.var_mean(wide, _axes(wide), correction=0)
        row[0] = own
        row[1:] = torch.cat([mean.double(), variance.double() * own])
    rows = allgather(row.unsqueeze(0), name, process_set)
    counts = rows[:, :1]
    means, squares = rows[:, 1:].chunk(2, dim=1)
    count = int(counts.sum())
    if count < 2:
        raise ValueError(
            f"SyncBatchNorm: a variance needs more than {count} value per channel over all ranks; "
            "use a larger batch, or eval()"
        )
    mean = (means * counts).sum(0) / count
    variance = (squares + counts * (means - mean).square()).sum(0) / count
    return mean, variance, count


def _wide(tensor: torch.Tensor) -> torch.Tensor:
    """In a precision good enough for sums over a batch."""
    return tensor.float() if tensor.dtype.itemsize < 4 else tensor


def _as(parameter: torch.Tensor | None, like: torch.Tensor) -> torch.Tensor | None:
    return None if parameter is None else parameter.to(like.dtype)


def _axes(tensor: torch.Tensor) -> list[int]:
    return [axis for axis in range(tensor.dim()) if axis != 1]


def _channels(tensor: torch.Tensor) -> Any:
    """Makes [C] into [1, C, 1, …], to go with the tensor."""
    shape = [1, -1, *[1] * (tensor.dim() - 2)]
    return lambda values: values.reshape(shape)
