"""The operators of SyncBatchNorm, which have no CPU kernels, in terms of other operators.

The formulas and the required dtypes are those of PyTorch's ATen/native/cuda/Normalization.cuh.
"""

from __future__ import annotations

import functools
import warnings

import torch


@functools.cache
def register() -> torch.library.Library:
    """Replaces the CUDA kernels. Returns their owner, which the cache keeps alive."""
    library = torch.library.Library("aten", "IMPL")
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # PyTorch warns when a kernel is overridden
        for kernel in (
            _stats,
            _gather_stats_with_counts,
            _elemt,
            _backward_reduce,
            _backward_elemt,
        ):
            library.impl(f"batch_norm{kernel.__name__}", kernel, "CUDA")
    return library


def _wide(tensor):
    assert tensor.numel() > 0, "the kernels reject an empty batch"
    return tensor.to(torch.promote_types(tensor.dtype, torch.float32))


def _per_channel(wide, values, default=None):
    if values is None:
        return default
    assert values.dtype == wide.dtype and values.shape == wide.shape[1:2] and values.is_contiguous()
    return values.view(-1, *[1] * (wide.dim() - 2))


def _other_dims(tensor):
    return [0, *range(2, tensor.dim())]


def _stats(input, eps):
    variance, mean = torch.var_mean(_wide(input), _other_dims(input), correction=0)
    return mean, (variance + eps).rsqrt()


def _gather_stats_with_counts(
    input, mean, invstd, running_mean, running_var, momentum, eps, counts
):
    assert counts.dtype == (input if running_mean is None else running_mean).dtype
    assert mean.dtype == invstd.dtype == _wide(counts).dtype
    total = counts.new_zeros((), dtype=torch.int32 if input.numel() < 2**31 else torch.int64)
    average = squares = torch.zeros_like(mean[0])
    for own_mean, own_invstd, count in zip(mean, invstd, counts.to(mean.dtype), strict=True):
        share = count / (total + count)  # as in the kernel, NaN if the first count is 0
        deviation = own_mean - average
        squares = squares + (own_invstd.pow(-2) - eps) * count + deviation.square() * total * share
        average = average + deviation * share
        total = (total + count).to(total.dtype)
    for running, value in (running_mean, average), (running_var, squares / (total - 1)):
        if running is not None:
            running.data.copy_((1 - momentum) * running + momentum * value)
    return average, (squares / total + eps).rsqrt()


def _elemt(input, weight, bias, mean, invstd, eps):
    wide = _wide(input)
    of = functools.partial(_per_channel, wide)
    return ((wide - of(mean)) * of(invstd) * of(weight, 1) + of(bias, 0)).to(input.dtype)


def _backward_reduce(grad_out, input, mean, invstd, weight, input_g, weight_g, bias_g):
    assert grad_out.dtype == input.dtype
    gradient = _wide(grad_out)
    dims = _other_dims(input)
    centered = _wide(input) - _per_channel(gradient, mean)
    sums = [gradient.sum(dims), (gradient * centered).sum(dims)]
    if not (_has_channels_last(grad_out) and _has_channels_last(input)):
        sums = [each.to(input.dtype).to(each.dtype) for each in sums]  # the kernel's partial sums
    grad_weight = (sums[1] * invstd).to(weight.dtype) if weight_g else None
    return *sums, grad_weight, sums[0].to(weight.dtype, copy=True) if bias_g else None


def _has_channels_last(tensor):
    formats = torch.channels_last, torch.channels_last_3d
    is_matrix = tensor.is_contiguous() and tensor.stride(1) == 1
    return is_matrix or any(tensor.is_contiguous(memory_format=each) for each in formats)


def _backward_elemt(grad_out, input, mean, invstd, weight, sum_dy, sum_dy_xmu, count):
    assert grad_out.dtype == input.dtype
    assert count.dtype == torch.int32 and count.is_contiguous()
    wide = _wide(input)
    total = count.sum()
    of = functools.partial(_per_channel, wide)
    projection = (wide - of(mean)) * of(invstd).square() * of(sum_dy_xmu) / total
    result = (_wide(grad_out) - of(sum_dy) / total - projection) * of(invstd) * of(weight, 1)
    return result.to(input.dtype)
