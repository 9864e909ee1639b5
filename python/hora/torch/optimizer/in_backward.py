"""Steps while the backward pass still runs, so that gradients need not be kept."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Any

import torch
from torch.nn.parameter import is_lazy

from hora.errors import HoraError, UsageError
from hora.torch.optimizer.optimizer_settings import OptimizerSettings
from hora.torch.optimizer.parameter_names import parameters_of
from hora.torch.optimizer.reducer.parameter_state import Group
from hora.torch.optimizer.reducer.reducer import GradientReducer
from hora.torch.optimizer.strategy import Strategy

__all__ = ["InBackward"]

_BUCKET_BYTES = 4 << 20  # large enough to be worth an operation, small against a model


class InBackward(Strategy):
    """What ``DistributedOptimizer(..., step_in_backward=True)`` does.

    Parameters form buckets of some MiB, from the last one to the first. When the gradients of a
    bucket are there, they are reduced; when the bucket after it is on its way, the wrapped
    optimizer steps on the first one's parameters, and their gradients are freed. So about two
    buckets of gradients exist at a time. ``step()`` does the rest. With
    ``backward_passes_per_step=n`` all that happens in the last of n backward passes.

    All ranks submit the buckets in the same order, and wait for one only when they have submitted
    the next; so a rank that waits in a hook waits for ranks that can go on.

    Any optimizer will do whose step treats each parameter by itself. What looks at all gradients
    between ``backward()`` and ``step()`` cannot work: clipping by a norm, ``GradScaler``, closures,
    ``synchronize()``. A backward pass that fails midway leaves a part of the parameters stepped.
    """

    frees_gradients = "step_in_backward=True"
    trains_apart = False

    def attach(
        self,
        optimizer: torch.optim.Optimizer,
        reducer: GradientReducer,
        settings: OptimizerSettings,
    ) -> None:
        """Forms the buckets."""
        if settings.groups or settings.views:
            raise UsageError(
                "step_in_backward=True frees gradients bucket by bucket; it goes neither with "
                "groups nor with gradient_as_bucket_view"
            )
        if isinstance(optimizer, torch.optim.LBFGS):
            raise UsageError("step_in_backward=True does not work with LBFGS, which needs closures")
        super().attach(optimizer, reducer, settings)
        self._buckets: list[Group] = []
        self._bucket_of: dict[str, int] = {}  # by the parameter's name
        self._options_before: list[dict[str, Any]] | None = None
        self._complete: set[int] = set()  # buckets that have all their gradients
        self._next = 0  # the first bucket that has not been submitted
        self._under_way: deque[Group] = deque()
        self._add(_buckets(parameters_of(optimizer)))

    def parameters_added(self, indices: range) -> None:
        """Makes them a bucket of their own."""
        self._add([indices])

    def parameters_exchanged(self, indices: Sequence[int]) -> None:
        """Looks at all buckets again: those that are done lack the new parameters' gradients."""
        self._next = 0

    def grad_ready(self, name: str, parameter: torch.Tensor) -> None:
        """Submits the buckets whose turn has come, and steps on all but the last of them."""
        number = self._bucket_of[name]
        if self.reducer.completes(self._buckets[number]):
            self._complete.add(number)
            while self._next < len(self._buckets) and self._may_begin(self._next):
                self._begin_next()

    def before_step(self) -> bool:
        """Steps on the parameters that the backward pass has left; the others are done."""
        if self.reducer.is_reduced:  # … and a gradient was refused then
            return False
        try:
            while self._next < len(self._buckets):
                self._begin_next()
            while self._under_way:
                self._end(self._under_way.popleft())
        finally:
            self._start_anew()
            self._options_before = None
        return False

    def _add(self, buckets: Sequence[Sequence[int]]) -> None:
        for bucket in self.reducer.group(buckets):
            self._bucket_of.update({slot.name: len(self._buckets) for slot in bucket.slots})
            self._buckets.append(bucket)

    def _may_begin(self, number: int) -> bool:
        slots = self._buckets[number].slots
        return number in self._complete or not any(slot.parameter.requires_grad for slot in slots)

    def _begin_next(self) -> None:
        bucket = self._buckets[self._next]
        self._next += 1
        try:
            self.reducer.submit_group(bucket)
        except HoraError:
            if not self.reducer.pending:  # the ranks' group is gone, and with it every operation
                self._start_anew()
            raise
        self._under_way.append(bucket)
        while len(self._under_way) > 1:
            self._end(self._under_way.popleft())

    def _end(self, bucket: Group) -> None:
        parameters = [each for each in self.reducer.end_group(bucket) if each.grad is not None]
        if parameters:
            self._step_on(parameters)
        for parameter in parameters:
            parameter.grad = None

    def _start_anew(self) -> None:
        self._complete.clear()
        self._under_way.clear()
        self._next = 0

    def _step_on(self, parameters: list[torch.Tensor]) -> None:
        """Lets the wrapped optimizer step as though it had no other parameters."""
        optimizer = self.optimizer
        groups = optimizer.param_groups
        if self._options_before is None:
            self._options_before = [_options(group) for group in groups]
        chosen = {id(parameter) for parameter in parameters}
        all_parameters = [group["params"] for group in groups]
        try:
            for group, options in zip(groups, self._options_before, strict=True):
                # Some optimizers count steps in their groups: each bucket is to see the same count.
                group.update(options)
                group["params"] = [p for p in group["params"] if id(p) in chosen]
            optimizer.param_groups = [group for group in groups if group["params"]]
            optimizer.step()
        finally:
            optimizer.param_groups = groups
            for group, known in zip(groups, all_parameters, strict=True):
                group["params"] = known


def _options(group: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in group.items() if name != "params"}


def _buckets(parameters: Sequence[torch.Tensor]) -> list[list[int]]:
    """Neighbours from the last to the first, by index; a bucket is closed once it is full."""
    buckets: list[list[int]] = [[]]
    filled = 0
    for index in reversed(range(len(parameters))):
        if filled >= _BUCKET_BYTES:
            buckets.append([])
            filled = 0
        buckets[-1].append(index)
        parameter = parameters[index]
        filled += 0 if is_lazy(parameter) else parameter.numel() * parameter.element_size()
    return [bucket for bucket in buckets if bucket]
