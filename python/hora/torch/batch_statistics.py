"""The autograd function behind ``SyncBatchNorm``.

One allgather exchanges each rank's count and per-channel statistics. All ranks combine them in the
same order with Chan's parallel algorithm, which is exact for unequal batch sizes and keeps its
precision for large means. The backward pass needs one allreduce. The host waits for a GPU only on a
rank that contributes fewer than two values per channel.

The optimizer multiplies each rank's gradients by its rank weight. The backward pass therefore adds
the ranks' sums with these weights, and divides the result by this rank's own weight.

On a GPU, the fused operators of PyTorch's SyncBatchNorm read the activations and combine the
statistics. On a CPU, the statistics are combined in float64.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple, NoReturn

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
# Replaces a count or an eps of 0, by which the fused operators would divide.
_NEGLIGIBLE = 1e-30


class RunningBuffers(NamedTuple):
    """The running statistics that a forward pass updates. Either may be None."""

    mean: torch.Tensor | None
    variance: torch.Tensor | None
    momentum: float | torch.Tensor

    def update(self, mean: torch.Tensor, variance: torch.Tensor) -> None:
        """Moves the buffers toward the mean and the unbiased variance of a batch."""
        for running, current in (self.mean, mean), (self.variance, variance):
            if running is not None:
                running.lerp_(current.to(running.dtype), self.momentum)


class Layer(NamedTuple):
    """The arguments of a forward pass that get no gradient. ``name`` is that of its allgather."""

    name: str
    process_set: ProcessSet
    eps: float
    running: RunningBuffers


class _Statistics(NamedTuple):
    """Each channel's statistics over all ranks. A GPU needs no ``variance``."""

    mean: torch.Tensor
    inv_std: torch.Tensor
    variance: torch.Tensor | None = None


class _Backward(NamedTuple):
    """This rank's part of a backward pass.

    Attributes:
        sums: The values that the ranks must add, in place.
        finish: Then returns the input's gradient, given each rank's count and the weight.
    """

    grad_weight: torch.Tensor
    grad_bias: torch.Tensor
    sums: torch.Tensor
    finish: Callable[[torch.Tensor, torch.Tensor | None], torch.Tensor]


def sync_normalize(
    input: torch.Tensor, weight: torch.Tensor | None, bias: torch.Tensor | None, layer: Layer
) -> torch.Tensor:
    """Normalizes with the statistics of all ranks, and updates the running ones. Collective."""
    rank_weight = _rank_weight(weight, input)
    if _is_fused(input):
        input = input.contiguous(memory_format=_memory_format(input))
    apply: Callable[..., torch.Tensor] = _SyncNormalize.apply
    return apply(input, weight, bias, layer, rank_weight)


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
        layer: Layer,
        rank_weight: float | None,
    ) -> torch.Tensor:
        source = input if _is_fused(input) else _upcast(input)
        (mean, inv_std, variance), counts = _gather_statistics(
            source, layer, is_repeated=rank_weight == 0
        )
        affine = _cast(weight, mean.dtype), _cast(bias, mean.dtype)
        if _is_fused(input):
            result = torch.batch_norm_elemt(input, *affine, mean, inv_std, layer.eps)
        else:
            variance = inv_std.pow(-2) - layer.eps if variance is None else variance
            result = functional.batch_norm(source, mean, variance, *affine, eps=layer.eps)
        ctx.save_for_backward(input, weight, mean, inv_std, counts)
        ctx.communicates = True  # see ignore_if_empty
        ctx.name = layer.name
        ctx.process_set = layer.process_set
        ctx.rank_weight = rank_weight
        ctx.set_materialize_grads(False)
        return result.to(input.dtype)

    @staticmethod
    def backward(ctx: Any, gradient: torch.Tensor | None) -> tuple[Any, ...]:
        apply: Callable[..., tuple[Any, ...]] = _Gradients.apply
        return *apply(ctx, gradient, *ctx.saved_tensors), None, None


class _Gradients(torch.autograd.Function):
    """The gradients of ``_SyncNormalize``, whose own derivative raises.

    ``once_differentiable`` would silently omit that derivative for a constant incoming gradient,
    and in ``torch.autograd.grad``.
    """

    @staticmethod
    def forward(
        _ctx: Any, ctx: Any, gradient: torch.Tensor | None, *saved: Any
    ) -> tuple[torch.Tensor | None, ...]:
        input, weight, mean, inv_std, counts = saved
        if gradient is None:
            gradient = torch.zeros_like(input)
        start = _start_fused_backward if _is_fused(input) else _start_backward
        local = start(gradient, input, mean, inv_std)
        needs_input, needs_weight, needs_bias = ctx.needs_input_grad[:3]
        grad_input = None
        if needs_input:
            _reduce_sums(local.sums, ctx.rank_weight, f"{ctx.name}.grad", ctx.process_set)
            grad_input = local.finish(counts, _cast(weight, mean.dtype))
        return (  # autograd casts the gradients to the parameters' dtypes
            grad_input,
            local.grad_weight if needs_weight else None,
            local.grad_bias if needs_bias else None,
        )

    @staticmethod
    def backward(ctx: Any, *_: Any) -> NoReturn:
        raise UsageError(
            "SyncBatchNorm: the backward pass needs the layer's second derivative, as for a "
            "gradient penalty, but the synchronized statistics have none. Use GroupNorm or "
            "LayerNorm in its place. With model = hvd.data_parallel(model), you can instead "
            "compute the penalty from model.module(inputs), outside any divided call"
        )


# --- The statistics ---


def _gather_statistics(
    batch: torch.Tensor, layer: Layer, *, is_repeated: bool
) -> tuple[_Statistics, torch.Tensor]:
    """Returns the statistics over all ranks, and each rank's count. A repeated sample is omitted.

    If that leaves no values, the statistics normalize nothing, and the running ones stay unchanged.
    """
    channels, dtype = batch.shape[1], _wide_dtype(batch)
    count = batch.numel() // channels if channels else 0
    contributed = 0 if is_repeated else count
    row = _local_row(batch, layer.eps, count) if contributed else _neutral_row(batch, count)
    with layer_collective("SyncBatchNorm", layer.name, layer.process_set) as operation:
        rows = allgather(row.unsqueeze(0), operation, layer.process_set)
    means, spreads, weights = rows[:, :channels], rows[:, channels:-2], rows[:, -2]
    counts = weights.int()
    if contributed < 2:
        total, with_repeated = map(round, rows[:, -2:].sum(0).tolist())
        if total == 0:
            ones = batch.new_ones(channels, dtype=dtype)
            return _Statistics(torch.zeros_like(ones), ones), torch.ones_like(counts)
        if with_repeated == 1:
            raise ValueError(
                "SyncBatchNorm: expected more than 1 value per channel over all ranks, got 1; use "
                "a larger batch, or eval()"
            )
        if total == 1:  # two equal values have the same statistics, and an unbiased variance
            weights = 2 * weights
    if batch.is_cuda:
        return _combine_fused(means, spreads, weights, layer), counts
    return _combine(means, spreads, weights, layer, dtype), counts


def _local_row(batch: torch.Tensor, eps: float, count: int) -> torch.Tensor:
    """Returns this rank's message: the means, the spreads, its weight in them, and its count.

    A spread is the inverse standard deviation on a GPU, and the biased variance on a CPU.
    """
    if batch.is_cuda:
        mean, spread = torch.batch_norm_stats(batch, max(eps, _NEGLIGIBLE))
    else:
        spread, mean = torch.var_mean(batch, _reduced_dims(batch), correction=0)
    return torch.cat([mean, spread, mean.new_full([2], count, dtype=_row_dtype(batch))])


def _neutral_row(batch: torch.Tensor, count: int) -> torch.Tensor:
    """Like ``_local_row``, for a rank that does not contribute to the statistics."""
    channels = batch.shape[1]
    row = batch.new_zeros(2 * channels + 2, dtype=_row_dtype(batch))
    # An assignment would copy from the host.
    row[channels:-2].fill_(1)
    row[-2].fill_(_NEGLIGIBLE)
    row[-1].fill_(count)
    return row


def _combine(
    means: torch.Tensor,
    variances: torch.Tensor,
    weights: torch.Tensor,
    layer: Layer,
    dtype: torch.dtype,
) -> _Statistics:
    """Combines the ranks' statistics, and updates the running ones."""
    total, weights = weights.sum(), weights.unsqueeze(1)
    mean = (means * weights).sum(0) / total
    variance = (variances * weights + weights * (means - mean).square()).sum(0) / total
    layer.running.update(mean, variance * (total / (total - 1)))
    inv_std = torch.rsqrt(variance + layer.eps)
    return _Statistics(mean.to(dtype), inv_std.to(dtype), variance.to(dtype))


def _combine_fused(
    means: torch.Tensor, inv_stds: torch.Tensor, weights: torch.Tensor, layer: Layer
) -> _Statistics:
    """Like ``_combine``, with one kernel."""
    first, running = means[0], layer.running
    # The kernel needs the weights in the dtype of the buffers, and 16 bits cannot hold them.
    is_direct = not isinstance(running.momentum, torch.Tensor) and all(
        each is not None and (each.dtype, each.shape) == (first.dtype, first.shape)
        for each in running[:2]
    )
    targets: Any = running if is_direct else (*first.new_zeros(2, len(first)), 1.0)
    # The first operand only selects the kernel. With this size, it adds the counts in 64 bits.
    operands = first.expand(2**31, -1), means, inv_stds, targets[0], targets[1], targets[2]
    mean, inv_std = torch.batch_norm_gather_stats_with_counts(
        *operands, max(layer.eps, _NEGLIGIBLE), weights
    )
    if not is_direct:
        running.update(targets[0], targets[1])
    return _Statistics(mean, inv_std)


# --- The backward pass ---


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
    """Computes the sums of the gradient and of its product with the centered input."""
    per_channel = [1, -1, *[1] * (input.dim() - 2)]  # a shape that broadcasts against the input
    centered = _upcast(input) - mean.reshape(per_channel)
    wide = _upcast(gradient)
    axes = _reduced_dims(gradient)
    total, product = wide.sum(axes), (wide * centered).sum(axes)
    sums = torch.stack([total, product])

    def finish(counts: torch.Tensor, weight: torch.Tensor | None) -> torch.Tensor:
        offset, slope = sums / counts.sum()
        slope = slope * inv_std.square()
        scale = inv_std if weight is None else inv_std * weight
        result: torch.Tensor = wide - offset.reshape(per_channel)
        result = result - centered * slope.reshape(per_channel)
        return (result * scale.reshape(per_channel)).to(input.dtype)

    return _Backward(product * inv_std, total, sums, finish)


def _start_fused_backward(
    gradient: torch.Tensor, input: torch.Tensor, mean: torch.Tensor, inv_std: torch.Tensor
) -> _Backward:
    """Like ``_start_backward``, with PyTorch's CUDA operators."""
    memory_format = _memory_format(input)
    gradient = gradient.contiguous(memory_format=memory_format)
    if input.dtype.itemsize < 4 and memory_format == torch.contiguous_format:
        # The kernel for this format rounds its partial sums to 16 bits. That for a matrix does not,
        # so each position of a channel becomes a column.
        rows, channels = input.shape[:2]
        means = mean.unsqueeze(1).expand(-1, input.numel() // (rows * channels)).flatten()
        columns = _fused_sums(gradient.view(rows, -1), input.view(rows, -1), means.contiguous())
        total, product = (each.view(channels, -1).sum(1) for each in columns)
    else:
        total, product = _fused_sums(gradient, input, mean)
    sums = torch.stack([total, product])

    def finish(counts: torch.Tensor, weight: torch.Tensor | None) -> torch.Tensor:
        operands = gradient, input, mean, inv_std
        return torch.batch_norm_backward_elemt(*operands, weight, sums[0], sums[1], counts)

    return _Backward(product * inv_std, total, sums, finish)


def _fused_sums(
    gradient: torch.Tensor, input: torch.Tensor, mean: torch.Tensor
) -> tuple[torch.Tensor, torch.Tensor]:
    # Only the gradient of the weight depends on the fourth operand.
    return torch.batch_norm_backward_reduce(
        gradient, input, mean, mean, None, input_g=True, weight_g=False, bias_g=False
    )[:2]


# --- Layouts and dtypes ---


def _is_fused(input: torch.Tensor) -> bool:
    """Returns whether PyTorch's fused operators accept the input. The ranks need not agree."""
    return input.is_cuda and input.numel() > 0 and input.dtype in _FUSED_DTYPES


def _memory_format(tensor: torch.Tensor) -> torch.memory_format:
    """Returns the channels-last format of a tensor that has one, else the row-major format."""
    formats = torch.channels_last, torch.channels_last_3d
    own = (each for each in formats if tensor.is_contiguous(memory_format=each))
    return next(own, torch.contiguous_format)


def _wide_dtype(tensor: torch.Tensor) -> torch.dtype:
    """Returns float32 for 8- and 16-bit tensors, so that sums over a batch are accurate."""
    return torch.float32 if tensor.dtype.itemsize < 4 else tensor.dtype


def _row_dtype(batch: torch.Tensor) -> torch.dtype:
    return _wide_dtype(batch) if batch.is_cuda else torch.float64


def _upcast(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.to(_wide_dtype(tensor))


def _cast(parameter: torch.Tensor | None, dtype: torch.dtype) -> torch.Tensor | None:
    return None if parameter is None else parameter.to(dtype).contiguous()


def _reduced_dims(tensor: torch.Tensor) -> list[int]:
    return [axis for axis in range(tensor.dim()) if axis != 1]
