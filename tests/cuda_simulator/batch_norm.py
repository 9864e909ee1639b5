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
        for kernel in (_stats, _elemt, _backward_reduce, _backward_elemt):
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


def _elemt(input, weight, bias, mean, invstd, eps):
    wide = _wide(input)
    of = functools.partial(_per_channel, wide)
    return ((wide - of(mean)) * of(invstd) * of(weight, 1) + of(bias, 0)).to(input.dtype)


def _backward_reduce(grad_out, input, mean, invstd, weight, *wanted):
    assert grad_out.dtype == input.dtype
    assert wanted == (True, False, False), "the gradients of the parameters are not simulated"
    gradient = _wide(grad_out)
    dims = _other_dims(input)
    centered = _wide(input) - _per_channel(gradient, mean)
    return gradient.sum(dims), (gradient * centered).sum(dims), None, None


def _backward_elemt(grad_out, input, mean, invstd, weight, sum_dy, sum_dy_xmu, count):
    assert grad_out.dtype == input.dtype
    assert count.dtype == torch.int32 and count.is_contiguous()
    wide = _wide(input)
    total = count.sum()
    of = functools.partial(_per_channel, wide)
    projection = (wide - of(mean)) * of(invstd).square() * of(sum_dy_xmu) / total
    result = (_wide(grad_out) - of(sum_dy) / total - projection) * of(invstd) * of(weight, 1)
    return result.to(input.dtype)
