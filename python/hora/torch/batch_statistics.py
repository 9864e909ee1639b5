"""The autograd function behind ``SyncBatchNorm``.

One allgather exchanges each rank's per-channel count, mean and sum of squared deviations. All ranks
combine them in the same order with Chan's parallel algorithm in float64, which is exact for unequal
batch sizes and keeps its precision for large means. The backward pass needs one allreduce.
The total count stays a tensor, so that the host does not wait for a GPU.

The optimizer multiplies each rank's gradients by its rank weight. The backward pass therefore adds
the ranks' sums with these weights, and divides the result by this rank's own weight.

On a GPU, every pass over the activations is one of the fused operators of PyTorch's SyncBatchNorm.
Its ``batch_norm_gather_stats_with_counts`` is not used: the host must first remove empty batches.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NoReturn

import torch
from torch.nn import functional

from hora.core.ops import ReduceOp
from hora.errors import UsageError
from hora.process_sets import ProcessSet
from hora.torch.divided.scope import enclosing_span, layer_collective
from hora.torch.loader.layer_weights import loader_weight
from hora.torch.operations.allreduces import allreduce_
from hora.torch.operations.gather_scatter import allgather
from hora.torch.operations.tensor_lists import multiply_all

_FUSED_DTYPES = (torch.float16, torch.bfloat16, torch.float32, torch.float64)
# batch_norm_stats returns 1 / sqrt(variance + eps). With this eps that is finite and invertible.
_NEGLIGIBLE_EPS = 1e-30
# This rank's sums, and a function that returns the input's gradient once they are reduced in place.
# That function takes each rank's count and the weight.
_Backward = tuple[torch.Tensor, Callable[[torch.Tensor, torch.Tensor | None], torch.Tensor]]


def sync_normalize(
    input: torch.Tensor, weight: torch.Tensor | None, *more: Any
) -> tuple[torch.Tensor, ...]:
    """Applies ``_SyncNormalize`` and returns (output, mean, variance, count)."""
    arguments = (
        _dense(input) if _is_fused(input) else input,
        weight,
        *more,
        _rank_weight(weight, input),
    )
    return tuple(_SyncNormalize.apply(*arguments))  # type: ignore[no-untyped-call,unused-ignore]


def _rank_weight(parameter: torch.Tensor | None, input: torch.Tensor) -> float | None:
    """Returns this rank's weight: None if the ranks count equally, and 0 for a repeated sample."""
    if (span := enclosing_span()) is not None:  # inside a call of data_parallel
        return None if span.has_rows else 0
    return loader_weight(parameter, input)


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
        rank_weight: float | None,
    ) -> tuple[torch.Tensor, ...]:
        source = input if _is_fused(input) else _upcast(input)
        mean, variance, counts, count = _gather_statistics(
            source, name, process_set, is_repeated=rank_weight == 0
        )
        dtype = _wide_dtype(input)
        inv_std = torch.rsqrt(variance + eps).to(dtype)
        center = mean.to(dtype)
        affine = _cast(weight, dtype), _cast(bias, dtype)
        if _is_fused(input):
            result = torch.batch_norm_elemt(input, *affine, center, inv_std, eps)
        else:
            result = functional.batch_norm(source, center, variance.to(dtype), *affine, eps=eps)
        ctx.save_for_backward(input, weight, center, inv_std, counts)
        ctx.communicates = True  # see ignore_if_empty
        ctx.name = name
        ctx.process_set = process_set
        ctx.rank_weight = rank_weight
        ctx.mark_non_differentiable(mean, variance, count)
        ctx.set_materialize_grads(False)
        return result.to(input.dtype), mean, variance, count

    @staticmethod
    def backward(ctx: Any, gradient: torch.Tensor | None, *_: Any) -> tuple[Any, ...]:
        apply: Callable[..., tuple[Any, ...]] = _Gradients.apply
        return *apply(ctx, gradient, *ctx.saved_tensors), None, None, None, None


class _Gradients(torch.autograd.Function):
    """The gradients of ``_SyncNormalize``, whose own derivative raises.

    ``once_differentiable`` would silently omit that derivative for a constant incoming gradient,
    and in ``torch.autograd.grad``.
    """

    @staticmethod
    def forward(
        _ctx: Any, ctx: Any, gradient: torch.Tensor | None, *saved: Any
    ) -> tuple[torch.Tensor | None, ...]:
        input, weight, center, inv_std, counts = saved
        if gradient is None:
            gradient = torch.zeros_like(input)
        start = _start_fused_backward if _is_fused(input) else _start_backward
        sums, finish = start(gradient, input, center, inv_std)
        grad_bias, grad_weight = sums.clone()  # autograd casts them to the parameters' dtypes
        needs_input, needs_weight, needs_bias = ctx.needs_input_grad[:3]
        grad_input = None
        if needs_input:
            _reduce_sums(sums, ctx.rank_weight, f"{ctx.name}.grad", ctx.process_set)
            grad_input = finish(counts, _cast(weight, center.dtype))
        return (
            grad_input,
            grad_weight if needs_weight else None,
            grad_bias if needs_bias else None,
        )

    @staticmethod
    def backward(ctx: Any, *_: Any) -> NoReturn:
        raise UsageError(
            "SyncBatchNorm: the backward pass needs the layer's second derivative, as for a "
            "gradient penalty, but the synchronized statistics have none. Use GroupNorm or "
            "LayerNorm in its place. With model = hvd.data_parallel(model), you can instead "
            "compute the penalty from model.module(inputs), outside any divided call"
        )


def _reduce_sums(
    sums: torch.Tensor, rank_weight: float | None, name: str, process_set: ProcessSet
) -> None:
    """Replaces this rank's sums with those of all ranks, in the scale of its own gradients."""
    if rank_weight is not None:
        multiply_all([sums], rank_weight)
    allreduce_(sums, name=name, op=ReduceOp.SUM, process_set=process_set)
    if rank_weight is not None:  # a repeated sample does not affect the statistics
        multiply_all([sums], rank_weight and 1 / rank_weight)


def _start_backward(
    gradient: torch.Tensor, input: torch.Tensor, mean: torch.Tensor, inv_std: torch.Tensor
) -> _Backward:
    """Computes the sums of the gradient and of its product with the normalized input."""
    per_channel = [1, -1, *[1] * (input.dim() - 2)]  # a shape that broadcasts against the input
    normalized = (_upcast(input) - mean.reshape(per_channel)) * inv_std.reshape(per_channel)
    wide = _upcast(gradient)
    axes = _reduced_dims(gradient)
    sums = torch.stack([wide.sum(axes), (wide * normalized).sum(axes)])

    def finish(counts: torch.Tensor, weight: torch.Tensor | None) -> torch.Tensor:
        means = [each.reshape(per_channel) for each in sums / counts.sum()]
        scale = inv_std if weight is None else inv_std * weight
        centered: torch.Tensor = wide - means[0] - normalized * means[1]
        return (centered * scale.reshape(per_channel)).to(input.dtype)

    return sums, finish


def _start_fused_backward(
    gradient: torch.Tensor, input: torch.Tensor, mean: torch.Tensor, inv_std: torch.Tensor
) -> _Backward:
    """Like ``_start_backward``, with PyTorch's CUDA operators."""
    operands = _dense(gradient), input, mean, inv_std
    total, centered, _, _ = torch.batch_norm_backward_reduce(
        *operands, None, input_g=True, weight_g=False, bias_g=False
    )
    sums = torch.stack([total, centered * inv_std])
    return sums, lambda counts, weight: torch.batch_norm_backward_elemt(
        *operands, weight, sums[0], sums[1] / inv_std, counts.int().flatten()
    )


def _gather_statistics(
    batch: torch.Tensor, name: str, process_set: ProcessSet, *, is_repeated: bool
) -> tuple[torch.Tensor, ...]:
    """Returns each channel's mean and biased variance, each rank's count and the total count.

    A rank that only repeats a sample has the count 0, unless no rank of the set has another one.
    """
    local_count = batch.numel() // batch.shape[1] if batch.shape[1] else 0
    row = torch.zeros(1 + 2 * batch.shape[1], dtype=torch.float64, device=batch.device)
    if local_count:
        if _is_fused(batch):
            mean, inv_std = torch.batch_norm_stats(batch, _NEGLIGIBLE_EPS)
            variance = inv_std.double().pow(-2)
        else:
            variance, mean = torch.var_mean(batch, _reduced_dims(batch), correction=0)
        # The sign marks a repeated sample. An assignment would copy from the host.
        row[0].fill_(-local_count if is_repeated else local_count)
        row[1:] = torch.cat([mean.double(), variance.double() * local_count])
    with layer_collective("SyncBatchNorm", name, process_set) as operation:
        rows = allgather(row.unsqueeze(0), operation, process_set)
    signed = rows[:, :1]
    if local_count < 2 and (count := signed.abs().sum()) < 2:
        raise ValueError(
            f"SyncBatchNorm: expected more than 1 value per channel over all ranks, got "
            f"{int(count)}; use a larger batch, or eval()"
        )
    rows = rows.masked_fill((signed < 0) & (signed.max() > 0), 0)
    counts = rows[:, :1].abs()
    means, squares = rows[:, 1:].chunk(2, dim=1)
    count = counts.sum()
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
