"""The buckets in which GPU gradients are reduced. Each bucket is one operation."""

from __future__ import annotations

import re
from collections.abc import Iterable

from hora.torch.optimizer.reducer.parameter_state import ParameterState, gradient_dtype

DEFAULT_BUCKET_CAP_MB = 25  # as in DistributedDataParallel


def form_buckets(states: Iterable[ParameterState], cap_bytes: float) -> list[list[ParameterState]]:
    """Divides parameters into buckets, each of which closes once it has ``cap_bytes``.

    The buckets depend only on the names and sizes, so they are equal on all ranks and after a
    restart. Names sort layer by layer, and the last layers are ready first.
    """
    buckets: list[list[ParameterState]] = []
    nbytes = cap_bytes
    for state in sorted(states, key=_natural_order, reverse=True):
        if nbytes >= cap_bytes:
            buckets.append([])
            nbytes = 0
        buckets[-1].append(state)
        nbytes += state.parameter.numel() * gradient_dtype(state.parameter).itemsize
    return buckets


def _natural_order(state: ParameterState) -> tuple[list[str | int], str]:
    """Returns a key by which "layer.9" precedes "layer.10"."""
    parts = re.split(r"([0-9]+)", state.name)
    return [int(part) if index % 2 else part for index, part in enumerate(parts)], state.name
