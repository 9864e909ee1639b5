"""The exchange in which the ranks agree on the buckets of their GPU gradients."""

from __future__ import annotations

import math
import sys
from typing import NamedTuple

from torch.nn.parameter import UninitializedParameter

from hora.core.ops import reset_count
from hora.process_sets import ProcessSet
from hora.torch.objects import allgather_object
from hora.torch.operations.tensors import gradient_dtype
from hora.torch.optimizer.reducer.buckets import Readiness, Usage, form_buckets
from hora.torch.optimizer.reducer.parameter_state import GradientGroup, ParameterState
from hora.torch.optimizer.reducer.reductions import Reductions
from hora.torch.optimizer.reducer.tracked_parameters import TrackedParameters
from hora.torch.optimizer.reducer.usage_errors import different_trainable_error
from hora.torch.optimizer.replica_check import allreduce_max, digest_of

_NO_POSITION = -1


class _Layout(NamedTuple):
    """The result of an agreement. Only the signature may differ between the ranks."""

    buckets: list[list[ParameterState]]
    positions: dict[ParameterState, int]  # in the order in which the gradients became ready
    unused: frozenset[int]  # the indices of the members without a position
    signature: bytes  # see GradientRecords::GpuSignature


_NO_LAYOUT = _Layout([], {}, frozenset(), b"")


class BucketAgreement:
    """Keeps the buckets of one reducer equal on all ranks.

    No rank changes its buckets alone. It votes that they are outdated, and all ranks then call
    ``agree``. Until then, its hooks send the old buckets that are still complete, and nothing else.
    """

    def __init__(
        self, parameters: TrackedParameters, reductions: Reductions, process_set: ProcessSet
    ) -> None:
        self._parameters = parameters
        self._reductions = reductions
        self._process_set = process_set
        self._layout = _NO_LAYOUT
        self._layout_of_all = _NO_LAYOUT  # the last one that no rank has missed in join()
        self._reset_count = reset_count()

    def drop_after_reset(self) -> None:
        """Drops the buckets of an earlier group of ranks, which a new rank does not have."""
        if self._reset_count != reset_count():
            self._reset_count = reset_count()
            self._layout_of_all = _NO_LAYOUT
            self._apply(_NO_LAYOUT)

    def after_join(self) -> None:
        """Returns to the last buckets that all ranks have."""
        self._apply(self._layout_of_all)

    def is_outdated(self) -> bool:
        """Returns whether the parameters have changed, or one has got its first gradient."""
        if self._parameters.settings.bucket_bytes is None:
            return False
        self.drop_after_reset()
        unused = self._layout.unused
        if unused and not unused.isdisjoint(self._parameters.collector.ready_order()):
            return True
        return self._signature() != self._layout.signature

    def agree(self) -> None:
        """Starts the old buckets that are complete on any rank, and forms new ones. Collective.

        It uses allreduce, so that ranks may have joined. If the ranks train different parameters,
        it starts the gradients that they share, and raises ``MismatchError``.
        """
        parameters = self._parameters
        states = sorted(filter(self._reductions.takes_part, parameters.states), key=_name_of)
        members = list(filter(parameters.needs_bucket, states))
        digest = digest_of([*map(_name_of, states), *map(_describe, members)])
        rank = self._process_set.rank()
        (high, low), are_present, are_complete = self._maxima(
            "buckets()",
            [digest, -digest],
            [each == rank for each in range(len(self._process_set.ranks))],
            [self._is_complete(bucket) for bucket in parameters.buckets],
        )
        for bucket, is_complete in zip(parameters.buckets, are_complete, strict=True):
            if is_complete:
                self._reductions.start_whole(bucket)
        # Without buckets, each gradient has its own operation, whose error shows what differs.
        self._apply(self._form_layout(members) if high == -low else _NO_LAYOUT)
        if all(are_present):
            self._layout_of_all = self._layout
        if high != -low:
            self._require_same_names(states)

    def _is_complete(self, bucket: GradientGroup) -> bool:
        """Returns whether a hook has sent the bucket, or could have with other timing."""
        parameters = self._parameters
        return self._reductions.is_any_sent(bucket.states) or all(
            parameters.collector.passes_left(state.index) == 0
            and parameters.needs_bucket(state)
            and self._reductions.takes_part(state)
            for state in bucket.states
        )

    def _form_layout(self, members: list[ParameterState]) -> _Layout:
        parameters = self._parameters
        indices = {state.index for state in members}
        ready = (index for index in parameters.collector.ready_order() if index in indices)
        own = {index: position for position, index in enumerate(ready)}
        assert parameters.settings.bucket_bytes is not None
        latest, are_skipped, (cap_bytes,) = self._maxima(
            "buckets(order)",
            [own.get(state.index, _NO_POSITION) for state in members],
            [bool(own) and state.index not in own for state in members],  # unless it had no data
            [math.ceil(min(parameters.settings.bucket_bytes, sys.maxsize))],
        )
        readiness = {}
        for state, position, is_skipped in zip(members, latest, are_skipped, strict=True):
            if position != _NO_POSITION:
                usage = Usage.SOMETIMES if is_skipped else Usage.ALWAYS
                readiness[state] = Readiness(usage, position)
            elif state in self._layout.positions:
                readiness[state] = Readiness(Usage.SOMETIMES, self._layout.positions[state])
        return _Layout(
            form_buckets(members, cap_bytes, readiness),
            {state: each.position for state, each in readiness.items()},
            frozenset(state.index for state in members if state not in readiness),
            self._signature(),
        )

    def _require_same_names(self, states: list[ParameterState]) -> None:
        key = self._parameters.key("buckets(names)")
        lists = allgather_object(list(map(_name_of, states)), key, self._process_set)
        names_by_rank = dict(zip(self._process_set.ranks, map(set, lists), strict=True))
        if disputed := set().union(*lists) - set.intersection(*names_by_rank.values()):
            self._reductions.start_remaining(omitted=disputed)
            raise different_trainable_error(min(disputed), names_by_rank)

    def _signature(self) -> bytes:
        grouped = sorted(state.index for group in self._parameters.groups for state in group.states)
        return self._parameters.records.gpu_signature(grouped, UninitializedParameter)

    def _apply(self, layout: _Layout) -> None:
        if layout is not self._layout:
            self._layout = layout
            self._parameters.set_buckets(layout.buckets)

    def _maxima(self, name: str, *lists: list[int]) -> list[list[int]]:
        """Returns the elementwise maximum of each list over the ranks, with one operation."""
        numbers = [number for each in lists for number in each]
        maxima = iter(allreduce_max(numbers, self._process_set, self._parameters.key(name)))
        return [[next(maxima) for _ in each] for each in lists]


def _name_of(state: ParameterState) -> str:
    return state.name


def _describe(state: ParameterState) -> str:
    return f"{state.name} {tuple(state.parameter.shape)} {gradient_dtype(state.parameter)}"
