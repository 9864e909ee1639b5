"""The strategy that updates parameters during the backward pass, to free gradients early."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import torch
from torch.nn.parameter import is_lazy

from hora.errors import HoraError, UsageError
from hora.torch.optimizer.optimizer_settings import OptimizerSettings
from hora.torch.optimizer.parameter_names import distinct_parameters
from hora.torch.optimizer.partial_step import SplitCheck, global_state, restricted_copy
from hora.torch.optimizer.reducer.parameter_state import GradientGroup
from hora.torch.optimizer.reducer.reducer import GradientReducer
from hora.torch.optimizer.strategy import Strategy
from hora.torch_patches.dynamo import never_compile

_BUCKET_BYTES = 4 << 20  # amortizes the cost of an operation, yet is small relative to a model

_Saved = dict[Any, tuple[Any, torch.Tensor | None]]  # each value, and a copy if it is a tensor


class InBackward(Strategy):
    """The strategy behind ``DistributedOptimizer(..., step_in_backward=True)``.

    Parameters form buckets of a few MiB, in reverse order. A bucket is reduced once its gradients
    are ready. When the next bucket is in flight, the previous one is updated and its gradients are
    freed, so about two buckets of gradients exist at a time. ``step()`` updates the remaining
    buckets. With ``backward_passes_per_step=n``, only the last backward pass makes updates.

    All ranks submit the buckets in the same order and wait for a bucket only after submitting the
    next one, so waiting in a hook cannot deadlock.

    If the optimizer's step cannot be split safely, the reduced gradients are kept, and ``step()``
    updates all parameters at once. The collectives are the same, so the ranks need not agree.

    Clipping by norm, ``GradScaler``, closures and ``synchronize()`` need all gradients at once and
    do not work. If a backward pass fails midway, some parameters have already been updated.
    """

    reducer: GradientReducer
    frees_gradients = "step_in_backward=True"
    has_local_state = False

    def _on_attach(self, settings: OptimizerSettings) -> None:
        """Assigns the parameters to buckets."""
        if settings.groups or settings.views:
            raise UsageError(
                "step_in_backward=True frees gradients bucket by bucket and cannot be combined "
                "with groups or gradient_as_bucket_view"
            )
        if isinstance(self.optimizer, torch.optim.LBFGS):
            raise UsageError("step_in_backward=True does not work with LBFGS, which needs closures")
        fallback = "step_in_backward=True keeps all gradients until step()"
        self._check = SplitCheck(self.optimizer, settings, fallback)
        self._is_safe_class = self._check.accepts_class()
        self._kept: dict[torch.Tensor, torch.Tensor] = {}  # reduced gradients for step()
        self._buckets: list[GradientGroup] = []
        self._bucket_of: dict[str, int] = {}  # keyed by parameter name
        self._counters: _StepCounters | None = None
        self._complete: set[int] = set()  # buckets that have all their gradients
        self._next = 0  # the first bucket that has not been submitted
        self._in_flight: deque[GradientGroup] = deque()
        self._add_buckets(_buckets(distinct_parameters(self.optimizer)))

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

    @never_compile
    def before_step(self) -> bool:
        """Finishes the remaining buckets. Returns whether gradients were kept for one step."""
        if self.reducer.is_reduced:  # a gradient was rejected, which ended the step
            return False
        try:
            while self._next < len(self._buckets):
                self._submit_next()
            while self._in_flight:
                self._finish_bucket(self._in_flight.popleft())
            for parameter, gradient in self._kept.items():
                parameter.grad = gradient
            return bool(self._kept)
        finally:
            self.discard_step()

    def run_step(self, step: Callable[[Any], Any], closure: Callable[[], Any] | None) -> Any:
        """Updates the parameters whose gradients were kept, and frees the gradients."""
        try:
            return step(closure)
        finally:
            for parameter in self.reducer.parameters:
                parameter.grad = None

    def discard_step(self) -> None:
        """Restarts at the first bucket."""
        self._reset()
        self._counters = None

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
        if not (self._is_safe_class and self._check.accepts_step() and self._check.accepts_hooks()):
            self._kept |= {p: p.grad for p in parameters if p.grad is not None}
        elif parameters:
            self._step_on(parameters)
        for parameter in parameters:
            parameter.grad = None

    def _reset(self) -> None:
        self._kept.clear()
        self._complete.clear()
        self._in_flight.clear()
        self._next = 0

    def _step_on(self, parameters: list[torch.Tensor]) -> None:
        """Runs the wrapped optimizer's step on these parameters only."""
        optimizer = self.optimizer
        self._counters = self._counters or _StepCounters(optimizer)
        pairs = [(parameter, parameter) for parameter in parameters]
        with restricted_copy(optimizer, pairs) as part:
            self._counters.restore(part)
            part.param_groups = [group for group in part.param_groups if group["params"]]
            part.step()
        optimizer._opt_called = True  # type: ignore[attr-defined]  # schedulers check this


class _StepCounters:
    """A copy of the values that an optimizer may advance in each call of its step.

    These are the options of its groups, its global state and its numeric attributes. Every bucket
    of a step must start from the same values.
    """

    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        self._options = [_saved(_options(group)) for group in optimizer.param_groups]
        self._state = _saved(global_state(optimizer))
        self._numbers = {k: v for k, v in vars(optimizer).items() if type(v) in (int, float)}

    def restore(self, optimizer: torch.optim.Optimizer) -> None:
        """Restores the values, except in empty groups, which the next step does not advance."""
        for group, saved in zip(optimizer.param_groups, self._options, strict=True):
            if group["params"]:
                _restore(group, _options(group), saved)
        _restore(optimizer.state, global_state(optimizer), self._state)
        vars(optimizer).update(self._numbers)


def _options(group: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in group.items() if name not in ("params", "param_names")}


def _saved(table: dict[Any, Any]) -> _Saved:
    return {key: (v, v.clone() if torch.is_tensor(v) else None) for key, v in table.items()}


def _restore(table: dict[Any, Any], keys: Iterable[Any], saved: _Saved) -> None:
    """Replaces the entries under ``keys`` with the saved ones. Tensors keep their identity."""
    for key in keys:
        del table[key]
    for key, (value, contents) in saved.items():
        table[key] = value
        if contents is not None:
            value.detach().copy_(contents)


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
