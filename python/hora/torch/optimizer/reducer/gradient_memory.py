"""Queries about the memory of a gradient, for ``_core.GradientSender`` and the vote."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from zlib import crc32

import torch

from hora import _core
from hora.torch.operations.checksums import checksum
from hora.torch.operations.tensor_lists import are_zero, clone_all, copy_all
from hora.torch.operations.tensors import storage_use_count
from hora.torch.optimizer.reducer.access_watch import is_in_backward


def make_sender(records: _core.GradientRecords, options: _core.Options) -> _core.GradientSender:
    """Returns a sender that uses the functions of this module."""
    return _core.GradientSender(
        records,
        options,
        checksum=_memory_checksum,
        use_count=storage_use_count,
        clone_all=clone_all,
        copy_all=copy_all,
        multiply_all=torch._foreach_mul_,
        zero_all=torch._foreach_zero_,
        defer_copy=_defer_copy,
    )


def gradient_checksum(gradient: torch.Tensor) -> int:
    """Returns 32 bits that depend on the values of a gradient, but not on its layout."""
    if gradient.is_sparse:
        gradient = gradient.coalesce()
        return (checksum(gradient.indices()) + checksum(gradient.values())) % (1 << 32)
    with torch._C.DisableTorchFunctionSubclass():
        return checksum(gradient.detach().resolve_conj().resolve_neg())


def is_cleared(gradient: torch.Tensor | None) -> bool:
    """Returns whether a gradient is missing or zero. Reads it, and thus waits for a GPU."""
    if gradient is None:
        return True
    return not _values_of(gradient).any()


def find_cleared(gradients: Mapping[int, torch.Tensor]) -> set[int]:
    """Returns the keys of the gradients that are zero. Reads those of a GPU together."""
    on_gpu = {key: _values_of(each) for key, each in gradients.items() if _is_on_gpu(each)}
    is_zero = dict(zip(on_gpu, are_zero(list(on_gpu.values())), strict=True))
    is_zero |= {key: is_cleared(each) for key, each in gradients.items() if key not in on_gpu}
    return {key for key in gradients if is_zero[key]}


def are_all_cleared(gradients: Iterable[torch.Tensor | None]) -> bool:
    """Returns whether all gradients are missing or zero. Reads those of a GPU last and together."""
    on_gpu = []
    for gradient in gradients:
        if gradient is not None and _is_on_gpu(gradient):
            on_gpu.append(_values_of(gradient))
        elif not is_cleared(gradient):
            return False
    return all(are_zero(on_gpu))


def can_copy(gradient: torch.Tensor | None) -> bool:
    """Returns whether a hook may send a copy of the gradient. The reduction handles the others."""
    if type(gradient) is not torch.Tensor or gradient.requires_grad:
        return False
    return gradient.is_cpu and gradient.layout in (torch.strided, torch.sparse_coo)


def _is_on_gpu(gradient: torch.Tensor) -> bool:
    is_known = gradient.layout in (torch.strided, torch.sparse_coo)
    return gradient.is_cuda and type(gradient) is torch.Tensor and is_known


def _values_of(gradient: torch.Tensor) -> torch.Tensor:
    return gradient.coalesce().values() if gradient.is_sparse else gradient


def _memory_checksum(gradient: torch.Tensor) -> int:
    """Returns 32 bits that depend on the values and the layout. Does not reorder the values."""
    if gradient.is_sparse:
        return (checksum(gradient._indices()) + checksum(gradient._values())) % (1 << 32)
    order = sorted(range(gradient.dim()), key=gradient.stride, reverse=True)
    return crc32(bytes(order), gradient_checksum(gradient.permute(order)))


def _defer_copy(parameter: torch.Tensor, task: _core.CopyTask) -> bool:
    """Makes the backward pass complete the copy at its end. Returns False if that is too late.

    The copy must be complete when the script gets the gradient, whose storage it may reallocate.
    """
    has_other_hooks = len(parameter._post_accumulate_grad_hooks or ()) > 1
    if has_other_hooks or not is_in_backward():
        return False
    torch.autograd.Variable._execution_engine.queue_callback(task)  # type: ignore[arg-type]
    return True
