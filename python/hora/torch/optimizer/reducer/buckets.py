"""The buckets in which GPU gradients are reduced. Each bucket is one operation."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from enum import IntEnum, auto
from typing import NamedTuple

import torch

from hora.torch.operations.tensors import gradient_dtype
from hora.torch.optimizer.reducer.parameter_state import ParameterState

DEFAULT_BUCKET_CAP_MB = 25  # as in DistributedDataParallel


class Usage(IntEnum):
    """Which backward passes compute a gradient. A missing one delays its bucket until the step."""

    ALWAYS = auto()
    SOMETIMES = auto()  # those of some ranks, or of an earlier step
    NEVER = auto()


class Readiness(NamedTuple):
    """When a gradient becomes ready. Earlier gradients sort first."""

    usage: Usage = Usage.NEVER
    position: int = 0


def form_buckets(
    states: Iterable[ParameterState],
    cap_bytes: float,
    readiness: Mapping[ParameterState, Readiness],
) -> list[list[ParameterState]]:
    """Divides parameters into buckets, in the order of ``readiness``, which omits the unused ones.

    A bucket has one dtype and one usage, and closes once it has ``cap_bytes``. A gradient of that
    size is a bucket of its own, and thus needs no fusion buffer. The members of a bucket are sorted
    by name, so that its rounding does not depend on their order in the backward pass.
    """
    by_name = sorted(states, key=_natural_order, reverse=True)
    order = {state: readiness.get(state, Readiness()) for state in by_name}
    buckets: list[list[ParameterState]] = []
    unfilled: dict[tuple[Usage, torch.dtype], tuple[list[ParameterState], int]] = {}  # with bytes
    for state in sorted(order, key=order.__getitem__):
        nbytes = state.gradient_bytes
        if nbytes >= cap_bytes:
            buckets.append([state])
            continue
        kind = order[state].usage, gradient_dtype(state.parameter)
        bucket, bucket_bytes = unfilled.pop(kind, ([], 0))
        if not bucket:
            buckets.append(bucket)
        bucket.append(state)
        if bucket_bytes + nbytes < cap_bytes:
            unfilled[kind] = bucket, bucket_bytes + nbytes
    # The first step starts the buckets in this order, so the fusion buffer need not grow again.
    buckets.sort(key=lambda bucket: sum(each.gradient_bytes for each in bucket), reverse=True)
    return [sorted(bucket, key=_natural_order, reverse=True) for bucket in buckets]


def _natural_order(state: ParameterState) -> tuple[list[str | int], str]:
    """Returns a key by which "layer.9" precedes "layer.10"."""
    parts = re.split(r"([0-9]+)", state.name)
    return [int(part) if index % 2 else part for index, part in enumerate(parts)], state.name
