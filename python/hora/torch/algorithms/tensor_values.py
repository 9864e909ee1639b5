"""Access to the values of real, complex and sparse tensors."""

from __future__ import annotations

from collections.abc import Sequence

import torch

from hora.torch.operations.tensor_lists import read_all


def real_view(tensor: torch.Tensor) -> torch.Tensor:
    """Returns a detached alias of the tensor, in which a complex value is two real values."""
    return torch.view_as_real(tensor.detach()) if tensor.is_complex() else tensor.detach()


def is_finite(tensor: torch.Tensor) -> bool:
    """Returns whether a tensor has neither infinities nor NaN."""
    values = tensor._values() if tensor.is_sparse else tensor
    # The sum is much faster than the exact test, but it can overflow.
    return bool(values.sum().isfinite() or values.isfinite().all())


def are_finite(tensors: Sequence[torch.Tensor]) -> list[bool]:
    """Returns ``is_finite`` of each tensor. Waits for a GPU once."""
    tensors = [each._values() if each.is_sparse else each for each in tensors]
    on_gpu = iter(read_all([each.isfinite().all() for each in tensors if each.is_cuda]))
    return [next(on_gpu) if each.is_cuda else is_finite(each) for each in tensors]
