"""Gradients that are reduced as one operation: the ``groups`` argument, and buckets on GPUs."""

from __future__ import annotations

import re
import warnings
from collections.abc import Iterable, Sequence
from itertools import pairwise

import torch
from torch.nn.parameter import is_lazy

from hora.errors import UsageError
from hora.torch.optimizer.reducer.parameter_state import ParameterState, gradient_dtype

Groups = int | Sequence[Sequence[torch.Tensor]] | None

_BUCKET_BYTES = 25 << 20  # the default of DistributedDataParallel


def resolve_groups(groups: Groups, num_groups: int) -> Groups:
    """Returns ``groups``, or the deprecated ``num_groups`` if ``groups`` is None."""
    if not num_groups:
        return groups
    warnings.warn(
        "num_groups has been replaced by groups, which takes the same number",
        DeprecationWarning,
        stacklevel=3,
    )
    return num_groups if groups is None else groups


def group_indices(groups: Groups, parameters: list[torch.Tensor]) -> list[list[int]]:
    """Returns the groups of two or more parameters, as indices into ``parameters``.

    An integer splits the parameters that require grad into that many consecutive groups, whose
    sizes differ by at most one. With lists, unlisted parameters are reduced separately.
    """
    if groups is None:
        return []
    if isinstance(groups, int) and not isinstance(groups, bool):
        return _split_evenly(groups, parameters)
    position = {id(parameter): index for index, parameter in enumerate(parameters)}
    seen: set[int] = set()
    result: list[list[int]] = []
    for number, group in enumerate(_checked_lists(groups)):
        result.append([])
        for member in group:
            if not isinstance(member, torch.Tensor):
                raise UsageError(
                    f"groups[{number}] holds a {type(member).__name__}, not a parameter"
                )
            index = position.get(id(member))
            if index is None:
                raise UsageError(
                    f"groups[{number}] holds a tensor of shape {tuple(member.shape)} that is not "
                    "a parameter of the optimizer"
                )
            if index in seen:
                raise UsageError(
                    f"a parameter of shape {tuple(member.shape)} is in groups twice; it can only "
                    "be reduced with one group"
                )
            seen.add(index)
            result[-1].append(index)
    return [group for group in result if len(group) > 1]


def gpu_buckets(states: Iterable[ParameterState]) -> list[list[int]]:
    """Returns groups of two or more CUDA parameters without a codec, as their indices.

    The engine does not fuse separate sums on NCCL, whose rounding would then depend on timing.
    Buckets follow the names, because the order of the parameters may differ between ranks.
    """
    buckets: list[list[int]] = []
    open_buckets: dict[torch.dtype, tuple[list[int], int]] = {}  # with their bytes
    eligible = (s for s in states if s.parameter.is_cuda and s.encoding.codec is None)
    for state in sorted(eligible, key=lambda state: _natural_order(state.name)):
        parameter, dtype = state.parameter, gradient_dtype(state.parameter)
        nbytes = 0 if is_lazy(parameter) else parameter.numel() * dtype.itemsize
        if nbytes >= _BUCKET_BYTES:
            continue
        bucket, used = open_buckets.get(dtype, ([], 0))
        if not bucket or used + nbytes > _BUCKET_BYTES:
            bucket, used = [], 0
            buckets.append(bucket)
        bucket.append(state.index)
        open_buckets[dtype] = bucket, used + nbytes
    return [bucket for bucket in buckets if len(bucket) > 1]


def _natural_order(name: str) -> tuple[str, str]:
    """Returns a key that sorts "layer2" before "layer10"."""
    return re.sub(r"\d+", lambda number: number[0].zfill(20), name), name


def _checked_lists(groups: object) -> list[list[object]]:
    try:
        lists = [list(group) for group in groups]  # type: ignore[attr-defined]
    except TypeError:
        raise UsageError(
            f"groups={groups!r} must be a positive integer or a list of lists of parameters"
        ) from None
    if isinstance(groups, (str, torch.Tensor)) or any(
        isinstance(group, (str, torch.Tensor))
        for group in groups  # type: ignore[attr-defined]
    ):
        raise UsageError("groups takes lists of parameters, one list for each group")
    return lists


def _split_evenly(count: int, parameters: list[torch.Tensor]) -> list[list[int]]:
    if count < 1:
        raise UsageError(f"groups={count} must be a positive integer")
    trainable = [index for index, p in enumerate(parameters) if p.requires_grad]
    size, remainder = divmod(len(trainable), count)
    ends = [size * number + min(number, remainder) for number in range(count + 1)]
    return [trainable[start:end] for start, end in pairwise(ends) if end - start > 1]
