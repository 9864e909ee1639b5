"""The strategy that updates parameters during the backward pass, to free gradients early."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Any

import torch
from torch.nn.parameter import is_lazy

from hora.errors import HoraError, UsageError
from hora.torch.optimizer.optimizer_settings import OptimizerSettings
from hora.torch.optimizer.parameter_names import parameters_of
from hora.torch.optimizer.reducer.parameter_state import GradientGroup
from hora.torch.optimizer.reducer.reducer import GradientReducer
from hora.torch.optimizer.strategy import Strategy

_BUCKET_BYTES = 4 << 20  # amortizes the cost of an operation, yet is small relative to a model


class InBackward(Strategy):
    """The strategy behind ``DistributedOptimizer(..., step_in_backward=True)``.

    Parameters form buckets of a few MiB, in reverse order. A bucket is reduced once its gradients
    are ready. When the next bucket is in flight, the previous one is updated and its gradients are
    freed, so about two buckets of gradients exist at a time. ``step()`` updates the remaining
    buckets. With ``backward_passes_per_step=n``, only the last backward pass makes updates.

    All ranks submit the buckets in the same order and wait for a bucket only after submitting the
    next one, so waiting in a hook cannot deadlock.

    The optimizer must update each parameter independently. Clipping by norm, ``GradScaler``,
    closures and ``synchronize()`` need all gradients at once and do not work. If a backward pass
    fails midway, some parameters have already been updated.
    """

    frees_gradients = "step_in_backward=True"
    trains_apart = False

    def attach(
        self,
        optimizer: torch.optim.Optimizer,
        reducer: GradientReducer,
        settings: OptimizerSettings,
    ) -> None:
        """Assigns the parameters to buckets."""
        if settings.groups or settings.views:
            raise UsageError(
                "step_in_backward=True frees gradients bucket by bucket and cannot be combined "
                "with groups or gradient_as_bucket_view"
            )
        if isinstance(optimizer, torch.optim.LBFGS):
            raise UsageError("step_in_backward=True does not work with LBFGS, which needs closures")
        super().attach(optimizer, reducer, settings)
        self._buckets: list[GradientGroup] = []
        self._bucket_of: dict[str, int] = {}  # keyed by parameter name
        self._options_before: list[dict[str, Any]] | None = None
        self._complete: set[int] = set()  # buckets that have all their gradients
        self._next = 0  # the first bucket that has not been submitted
        self._in_flight: deque[GradientGroup] = deque()
        self._add_buckets(_buckets(parameters_of(optimizer)))

    def parameters_added(self, indices: range) -> None:
        """Adds one bucket for the new parameters."""
        self._add_buckets([indices])

    def parameters_exchanged(self, indices: Sequence[int]) -> None:
        """Restarts at the first bucket: finished buckets lack the new parameters' gradients."""
        self._next = 0

    def grad_ready(self, name: str, parameter: torch.Tensor) -> None:
        """Submits the ready buckets in order, and updates all but the last of them."""
        index = self._bucket_of[name]
        if self.reducer.completes(self._buckets[index]):
            self._complete.add(index)
            while self._next < len(self._buckets) and self._is_ready(self._next):
                self._submit_next()

    def before_step(self) -> bool:
        """Updates the parameters that the backward pass has not updated."""
        if self.reducer.is_reduced:  # a gradient was rejected, which ended the step
            return False
        try:
            while self._next < len(self._buckets):
                self._submit_next()
            while self._in_flight:
                self._finish_bucket(self._in_flight.popleft())
        finally:
            self.discard_step()
        return False

    def discard_step(self) -> None:
        """Restarts at the first bucket."""
        self._reset()
        self._options_before = None

    def _add_buckets(self, buckets: Sequence[Sequence[int]]) -> None:
        for bucket in self.reducer.group(buckets):
            self._bucket_of.update({state.name: len(self._buckets) for state in bucket.states})
            self._buckets.append(bucket)

    def _is_ready(self, index: int) -> bool:
        states = self._buckets[index].states
        return index in self._complete or not any(state.parameter.requires_grad for state in states)

    def _submit_next(self) -> None:
        bucket = self._buckets[self._next]
        self._next += 1
        try:
            self.reducer.submit_group(bucket)
        except HoraError:
            if not self.reducer.pending:  # the process group and all its operations have failed
                self._reset()
            raise
        self._in_flight.append(bucket)
        while len(self._in_flight) > 1:
            self._finish_bucket(self._in_flight.popleft())

    def _finish_bucket(self, bucket: GradientGroup) -> None:
        parameters = [p for p in self.reducer.end_group(bucket) if p.grad is not None]
        if parameters:
            self._step_on(parameters)
        for parameter in parameters:
            parameter.grad = None

    def _reset(self) -> None:
        self._complete.clear()
        self._in_flight.clear()
        self._next = 0

    def _step_on(self, parameters: list[torch.Tensor]) -> None:
        """Runs the wrapped optimizer's step on these parameters only."""
        optimizer = self.optimizer
        groups = optimizer.param_groups
        if self._options_before is None:
            self._options_before = [_options(group) for group in groups]
        selected = {id(parameter) for parameter in parameters}
        all_parameters = [group["params"] for group in groups]
        try:
            for group, options in zip(groups, self._options_before, strict=True):
                # Some optimizers count steps in the group; every bucket must see the same count.
                group.update(options)
                group["params"] = [p for p in group["params"] if id(p) in selected]
            optimizer.param_groups = [group for group in groups if group["params"]]
            optimizer.step()
        finally:
            optimizer.param_groups = groups
            for group, params in zip(groups, all_parameters, strict=True):
                group["params"] = params


def _options(group: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in group.items() if name != "params"}


def _buckets(parameters: Sequence[torch.Tensor]) -> list[list[int]]:
    """Returns buckets of consecutive parameter indices, from the last to the first."""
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
