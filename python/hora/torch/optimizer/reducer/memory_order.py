"""Reduces channels-last CUDA gradients in their memory order, which saves two copies of each."""

from __future__ import annotations

from collections.abc import Sequence

import torch

from hora.errors import ErrorReason, HoraError
from hora.torch.operations.submission import Options, start_group_in_place

_FORMATS = {4: torch.channels_last, 5: torch.channels_last_3d}  # by the number of dimensions


def may_be_channels_last(gradients: Sequence[torch.Tensor]) -> bool:
    """Returns whether ``MemoryOrderReduction`` applies. The result does not depend on strides."""
    return all(each.is_cuda and each.is_floating_point() for each in gradients) and any(
        each.dim() in _FORMATS for each in gradients
    )


class MemoryOrderReduction:
    """An allreduce of a group of gradients in place, which it starts. Not thread-safe.

    Ranks whose layouts differ submit different shapes. The negotiation then rejects the operation
    on all ranks, and they repeat it in row-major order.
    """

    def __init__(
        self, name: str, gradients: list[torch.Tensor], options: Options, *, row_major: bool
    ) -> None:
        self._row_major = name, gradients, options
        views = gradients if row_major else [_in_memory_order(each) for each in gradients]
        self._handle = start_group_in_place(name, views, options)
        self._is_checked = False
        self._error: HoraError | None = None  # from the submission of the second attempt

    def repeat_if_layouts_differ(self) -> bool:
        """Waits for the first attempt, and returns whether this call has started a second one.

        Call it for all reductions before ``wait``, because the ranks may wait in different orders.
        """
        if self._is_checked:
            return False
        self._is_checked = True
        try:
            self._handle.wait()
            return False
        except HoraError as error:
            if error.reason is not ErrorReason.SHAPE_MISMATCH:
                return False  # wait() raises the error again
        try:
            self._handle = start_group_in_place(*self._row_major)
        except HoraError as error:
            self._error = error
        return True

    def wait(self) -> None:
        """Blocks until the gradients are reduced, or raises the error of the last attempt."""
        if self._error is not None:
            raise self._error
        self._handle.wait()


def _in_memory_order(gradient: torch.Tensor) -> torch.Tensor:
    """Returns a row-major view. An extra dimension makes the shape differ even if C = H = W."""
    layout = _FORMATS.get(gradient.dim())
    if (
        layout is None
        or gradient.is_contiguous()
        or not gradient.is_contiguous(memory_format=layout)
    ):
        return gradient
    return gradient.movedim(1, -1).unsqueeze(-1)
