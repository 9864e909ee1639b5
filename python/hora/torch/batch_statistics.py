"""The autograd function behind ``SyncBatchNorm``.

One allgather exchanges each rank's per-channel count, mean and sum of squared deviations. All ranks
combine them in the same order with Chan's parallel algorithm in float64, which is exact for unequal
batch sizes and keeps its precision for large means. The backward pass needs one allreduce.
The total count stays a tensor, so that the host does not wait for a GPU.

On a GPU, every pass over the activations is one of the fused operators of PyTorch's SyncBatchNorm.
Its ``batch_norm_gather_stats_with_counts`` is not used: the host must first remove empty batches.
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

_FUSED_DTYPES = (torch.float16, torch.bfloat16, torch.float32, torch.float64)
# batch_norm_stats returns 1 / sqrt(variance + eps). With this eps that is finite and invertible.
_NEGLIGIBLE_EPS = 1e-30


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
        if _is_fused(input):
            input = _dense(input)
        source = input if _is_fused(input) else _upcast(input)
        mean, variance, counts, count = _gather_statistics(source, name, process_set)
        dtype = _wide_dtype(input)
        inv_std, center = torch.rsqrt(variance + eps).to(dtype), mean.to(dtype)
        affine = _cast(weight, dtype), _cast(bias, dtype)
        if _is_fused(input):
            result = torch.batch_norm_elemt(input, *affine, center, inv_std, eps)
        else:
            result = functional.batch_norm(source, center, variance.to(dtype), *affine, eps=eps)
        ctx.save_for_backward(input, weight, center, inv_std, counts)
        ctx.name, ctx.process_set = name, process_set
        ctx.mark_non_differentiable(mean, variance, count)
        ctx.set_materialize_grads(False)
        return result.to(input.dtype), mean, variance, count

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, gradient: torch.Tensor | None, *_: Any) -> tuple[Any, ...]:
        input, weight, center, inv_std, counts = ctx.saved_tensors
        if gradient is None:
            gradient = torch.zeros_like(input)
        kind = _FusedGradients if _is_fused(input) else _Gradients
        gradients = kind(gradient, input, center, inv_std)
        sums = gradients.local_sums()
        grad_bias, grad_weight = sums.clone()  # autograd casts them to the parameters' dtypes
        needs_input, needs_weight, needs_bias = ctx.needs_input_grad[:3]
        grad_input = None
        if needs_input:
            allreduce_(sums, name=f"{ctx.name}.grad", op=ReduceOp.SUM, process_set=ctx.process_set)
            grad_input = gradients.of_input(sums, counts, _cast(weight, center.dtype))
        return (
            grad_input,
            grad_weight if needs_weight else None,
            grad_bias if needs_bias else None,
            None,
            None,
            None,
        )


class _Gradients:
    """The backward pass of one batch, before and after the allreduce."""

    def __init__(
        self, gradient: torch.Tensor, input: torch.Tensor, mean: torch.Tensor, inv_std: torch.Tensor
    ) -> None:
        self._per_channel = _channel_broadcaster(input)
        self._normalized = (_upcast(input) - self._per_channel(mean)) * self._per_channel(inv_std)
        self._wide, self._inv_std, self._dtype = _upcast(gradient), inv_std, input.dtype

    def local_sums(self) -> torch.Tensor:
        """Returns the sums of the gradient and of its product with the normalized input."""
        wide, axes = self._wide, _reduced_dims(self._wide)
        return torch.stack([wide.sum(axes), (wide * self._normalized).sum(axes)])

    def of_input(
        self, sums: torch.Tensor, counts: torch.Tensor, weight: torch.Tensor | None
    ) -> torch.Tensor:
        """Returns the input's gradient, given the sums over all ranks and the count of each."""
        per_channel, means = self._per_channel, sums / counts.sum()
        scale = self._inv_std if weight is None else self._inv_std * weight
        centered = self._wide - per_channel(means[0]) - self._normalized * per_channel(means[1])
        result: torch.Tensor = centered * per_channel(scale)
        return result.to(self._dtype)


class _FusedGradients:
    """Like ``_Gradients``, with PyTorch's CUDA operators."""

    def __init__(
        self, gradient: torch.Tensor, input: torch.Tensor, mean: torch.Tensor, inv_std: torch.Tensor
    ) -> None:
        self._operands, self._inv_std = (_dense(gradient), input, mean, inv_std), inv_std

    def local_sums(self) -> torch.Tensor:
        """See ``_Gradients``."""
        total, centered, _, _ = torch.batch_norm_backward_reduce(
            *self._operands, None, input_g=True, weight_g=False, bias_g=False
        )
        return torch.stack([total, centered * self._inv_std])

    def of_input(
        self, sums: torch.Tensor, counts: torch.Tensor, weight: torch.Tensor | None
    ) -> torch.Tensor:
        """See ``_Gradients``."""
        return torch.batch_norm_backward_elemt(
            *self._operands, weight, sums[0], sums[1] / self._inv_std, counts.int().flatten()
        )


def _gather_statistics(
    batch: torch.Tensor, name: str, process_set: ProcessSet
) -> tuple[torch.Tensor, ...]:
    """Returns each channel's mean and biased variance, each rank's count and the total count."""
    local_count = batch.numel() // batch.shape[1] if batch.shape[1] else 0
    row = torch.zeros(1 + 2 * batch.shape[1], dtype=torch.float64, device=batch.device)
    if local_count:
        if _is_fused(batch):
            mean, inv_std = torch.batch_norm_stats(batch, _NEGLIGIBLE_EPS)
            variance = inv_std.double().pow(-2)
        else:
            variance, mean = torch.var_mean(batch, _reduced_dims(batch), correction=0)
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
    return mean, variance, counts, count


def _is_fused(input: torch.Tensor) -> bool:
    """Returns whether PyTorch's fused operators accept the input. The ranks need not agree."""
    return input.is_cuda and input.numel() > 0 and input.dtype in _FUSED_DTYPES


def _dense(tensor: torch.Tensor) -> torch.Tensor:
    """Returns the tensor if it is row-major or channels-last, else a row-major copy."""
    formats = torch.channels_last, torch.channels_last_3d
    is_channels_last = any(tensor.is_contiguous(memory_format=each) for each in formats)
    return tensor if is_channels_last else tensor.contiguous()


def _wide_dtype(tensor: torch.Tensor) -> torch.dtype:
    """Returns float32 for 8- and 16-bit tensors, so that sums over a batch are accurate."""
    return torch.float32 if tensor.dtype.itemsize < 4 else tensor.dtype


def _upcast(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.to(_wide_dtype(tensor))


def _cast(parameter: torch.Tensor | None, dtype: torch.dtype) -> torch.Tensor | None:
    return None if parameter is None else parameter.to(dtype).contiguous()


def _reduced_dims(tensor: torch.Tensor) -> list[int]:
    return [axis for axis in range(tensor.dim()) if axis != 1]


def _channel_broadcaster(tensor: torch.Tensor) -> Any:
    """Returns a function that reshapes [C] to [1, C, 1, …] for broadcasting against ``tensor``."""
    shape = [1, -1, *[1] * (tensor.dim() - 2)]
    return lambda values: values.reshape(shape)
