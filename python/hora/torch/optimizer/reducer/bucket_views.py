"""Gradient storage in symmetric memory, for ``gradient_as_bucket_view``."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate

import torch

from hora.process_sets import ProcessSet
from hora.torch.operations.symmetric_memory import symmetric_empty
from hora.torch.operations.tensors import gradient_dtype
from hora.torch.optimizer.reducer.parameter_state import ParameterState

_ALIGNMENT_BYTES = 64  # a cache line, so that two ranks never write to the same line


def allocate_gradient_views(
    states: Sequence[ParameterState], process_set: ProcessSet
) -> list[tuple[ParameterState, torch.Tensor]]:
    """Returns a view into symmetric memory for each parameter's gradient.

    Collective: all ranks of the set pass the same parameters in the same order. There is one
    allocation per dtype, laid out in reverse parameter order because gradients arrive in that
    order. Raises the errors of ``symmetric_empty``.
    """
    by_dtype: dict[torch.dtype, list[ParameterState]] = {}
    for state in reversed(states):
        by_dtype.setdefault(gradient_dtype(state.parameter), []).append(state)
    views: list[tuple[ParameterState, torch.Tensor]] = []
    for dtype, same_dtype in by_dtype.items():
        unit = max(1, _ALIGNMENT_BYTES // dtype.itemsize)  # in elements, like the offsets
        sizes = (-(-state.parameter.numel() // unit) * unit for state in same_dtype)
        offsets = [0, *accumulate(sizes)]
        memory = symmetric_empty(offsets[-1], dtype=dtype, process_set=process_set)
        for state, offset in zip(same_dtype, offsets, strict=False):  # the last offset is the end
            # Slices of a tensor would share a version counter; each gradient needs its own.
            shape = state.parameter.shape
            view = torch.empty(0, dtype=dtype, device="cpu")
            view.set_(memory.untyped_storage(), offset, (shape.numel(),), (1,))
            views.append((state, view.view(shape)))
    return views
