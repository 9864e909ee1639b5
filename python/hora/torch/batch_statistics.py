"""The autograd function behind ``SyncBatchNorm``.

One allgather exchanges each rank's per-channel count, mean and sum of squared deviations. All ranks
combine them in the same order with Chan's parallel algorithm in float64, which is exact for unequal
batch sizes and keeps its precision for large means. The backward pass needs one allreduce.
The total count stays a tensor, so that the host does not wait for a GPU.
"""

from __future__ import annotations

from typing import Any, cast

import torch
from torch.autograd.function import once_differentiable
from torch.nn import functional

from hora.core.ops import ReduceOp
from hora.process_sets import ProcessSet
from hora.torch.operations.allreduces import allreduce_
from hora.torch.operations.gather_scatter import allgather


def sync_normalize(*arguments: Any) -> tuple[torch.Tensor, ...]:
    """Applies ``_SyncNormalize`` and returns (output, mean, variance, count)."""
    return cast(
        tuple[torch.Tensor, ...],
        _SyncNormalize.apply(*arguments),  # type: ignore[no-untyped-call]
    )


class _SyncNormalize(torch.autograd.Function):
    @staticmethod
    def forward(  # noqa: PLR0917 - autograd passes no keywords
        ctx: Any,
        input: torch.Tensor,
        weight: torch.Tensor | None,
        bias: torch.Tensor | None,
        eps: float,
        name: str,
        process_set: ProcessSet,
    ) -> tuple[torch.Tensor, ...]:
        wide = _upcast(input)
        mean, variance, count = _gather_statistics(wide, name, process_set)
        inv_std = torch.rsqrt(variance + eps).to(wide.dtype)
        center = mean.to(wide.dtype)
        result = functional.batch_norm(
            wide,
            center,
            variance.to(wide.dtype),
            _cast_like(weight, wide),
            _cast_like(bias, wide),
            eps=eps,
        )
        ctx.save_for_backward(input, weight, center, inv_std, count)
        ctx.name, ctx.process_set = name, process_set
        ctx.mark_non_differentiable(mean, variance, count)
        ctx.set_materialize_grads(False)
        return result.to(input.dtype), mean, variance, count

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, gradient: torch.Tensor | None, *_: Any) -> tuple[Any, ...]:
        input, weight, center, inv_std, count = ctx.saved_tensors
        if gradient is None:
            gradient = torch.zeros_like(input)
        per_channel = _channel_broadcaster(input)
        normalized = (_upcast(input) - per_channel(center)) * per_channel(inv_std)
        wide = _upcast(gradient)
        axes = _reduced_dims(input)
        sums = torch.stack([wide.sum(axes), (wide * normalized).sum(axes)])
        grad_bias, grad_weight = sums.clone()
        grad_input = None
        if ctx.needs_input_grad[0]:
            allreduce_(sums, name=f"{ctx.name}.grad", op=ReduceOp.SUM, process_set=ctx.process_set)
            means = sums / count
            scale = inv_std if weight is None else inv_std * _cast_like(weight, wide)
            grad_input = wide - per_channel(means[0]) - normalized * per_channel(means[1])
            grad_input = (grad_input * per_channel(scale)).to(input.dtype)
        if weight is None:
            return grad_input, None, None, None, None, None
        return (
            grad_input,
            grad_weight.to(weight.dtype),
            grad_bias.to(weight.dtype),
            None,
            None,
            None,
        )


def _gather_statistics(
    wide: torch.Tensor, name: str, process_set: ProcessSet
) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
    """Returns the per-channel mean and biased variance over all ranks (float64), and the count."""
    local_count = wide.numel() // wide.shape[1] if wide.shape[1] else 0
    row = torch.zeros(1 + 2 * wide.shape[1], dtype=torch.float64, device=wide.device)
    if local_count:
        variance, mean = torch.var_mean(wide, _reduced_dims(wide), correction=0)
        row[0].fill_(local_count)  # an assignment would copy from the host
        row[1:] = torch.cat([mean.double(), variance.double() * local_count])
    rows = allgather(row.unsqueeze(0), name, process_set)
    counts = rows[:, :1]
    means, squares = rows[:, 1:].chunk(2, dim=1)
    count = counts.sum()
    if local_count < 2 and count < 2:
        raise ValueError(
            f"SyncBatchNorm: expected more than 1 value per channel over all ranks, got "
            f"{int(count)}; use a larger batch, or eval()"
        )
    mean = (means * counts).sum(0) / count
    variance = (squares + counts * (means - mean).square()).sum(0) / count
    return mean, variance, count


def _upcast(tensor: torch.Tensor) -> torch.Tensor:
    """Upcasts 8- and 16-bit tensors to float32, so that sums over a batch are accurate."""
    return tensor.float() if tensor.dtype.itemsize < 4 else tensor


def _cast_like(parameter: torch.Tensor | None, like: torch.Tensor) -> torch.Tensor | None:
    return None if parameter is None else parameter.to(like.dtype)


def _reduced_dims(tensor: torch.Tensor) -> list[int]:
    return [axis for axis in range(tensor.dim()) if axis != 1]


def _channel_broadcaster(tensor: torch.Tensor) -> Any:
    """Returns a function that reshapes [C] to [1, C, 1, …] for broadcasting against ``tensor``."""
    shape = [1, -1, *[1] * (tensor.dim() - 2)]
    return lambda values: values.reshape(shape)
