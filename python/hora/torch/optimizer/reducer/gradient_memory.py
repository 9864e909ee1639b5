"""Queries about the memory of a gradient, for ``_core.GradientSender`` and the vote."""

from __future__ import annotations

from zlib import crc32

import torch

from hora import _core
from hora.torch.operations.checksums import checksum
from hora.torch.operations.tensor_lists import clone_all, copy_all
from hora.torch.operations.tensors import has_aliases
from hora.torch.optimizer.reducer.access_watch import is_in_backward


def make_sender(records: _core.GradientRecords, options: _core.Options) -> _core.GradientSender:
    """Returns a sender that uses the functions of this module."""
    return _core.GradientSender(
        records, options, _memory_checksum, has_aliases, clone_all, copy_all, _defer_copy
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
    return not (gradient.coalesce().values() if gradient.is_sparse else gradient).any()


def can_copy(gradient: torch.Tensor | None) -> bool:
    """Returns whether a hook may send a copy of the gradient. The reduction handles the others."""
    if type(gradient) is not torch.Tensor or gradient.requires_grad:
        return False
    return gradient.is_cpu and gradient.layout in (torch.strided, torch.sparse_coo)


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
