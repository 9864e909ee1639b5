"""The optimizer that ``wrap_optimizer`` returns. Pickles refer to its class by name."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import wraps
from typing import Any

import torch

from hora import runtime
from hora._internal.stopwatch import stopwatch
from hora.core.ops import ReduceOp
from hora.errors import UsageError
from hora.torch.compression import Compression
from hora.torch.optimizer.activity import activity
from hora.torch.optimizer.backward import passes as backward_passes
from hora.torch.optimizer.backward import rounds
from hora.torch.optimizer.backward.empty_passes import EmptyPasses
from hora.torch.optimizer.backward.extra_gradients import ExtraGradients
from hora.torch.optimizer.backward.running_statistics import RunningStatistics
from hora.torch.optimizer.distributed_optimizer import DistributedOptimizer
from hora.torch.optimizer.optimizer_settings import OptimizerSettings, checked_passes
from hora.torch.optimizer.reducer.encoding import GradientEncoding
from hora.torch.optimizer.reducer.reducer import GradientReducer
from hora.torch.optimizer.reducer.votes import Place
from hora.torch.optimizer.strategy import Strategy
from hora.torch.optimizer.wrapped_optimizer import signature_of
from hora.torch_patches.dynamo import never_compile


@dataclass(slots=True)
class _Progress:
    """The backward passes of the current step."""

    count: int = 0  # those outside no_sync(), since the last step() or zero_grad()
    is_local: bool = False  # inside no_sync()
    is_weight_late: bool = False  # the weight has changed since the gradients were reduced
    is_in_method: bool = False  # a public method that the wrapped class adds is running
    has_freed_gradients: bool = False  # during a pass of that method

    # The running pass.
    accumulated: set[int] = field(default_factory=set)  # parameter indices
    is_tracked: bool = False  # its end is reported even if it raises
    reduces: bool = False


class BackwardReducingOptimizer(DistributedOptimizer):
    """A ``DistributedOptimizer`` that reduces the gradients before ``backward()`` returns.

    It counts whole passes, and presents only a pass that reduces to the reducer as a last one.
    A later pass may add to the result, because averaging equal values again does not change them.
    """

    _public_call = "wrap_optimizer"
    _expects_skip_synchronize = False
    _progress: _Progress
    _extra: ExtraGradients
    _statistics: RunningStatistics
    _empty: EmptyPasses
    _has_missed_pass: bool  # this rank had no data, and got the last result only in step()
    _first_step_check: Callable[[], None] | None

    def _wrap(self, optimizer: torch.optim.Optimizer) -> None:
        super()._wrap(optimizer)
        self._progress = _Progress()
        self._extra = ExtraGradients()
        self._statistics = RunningStatistics([])
        self._empty = EmptyPasses()
        self._has_missed_pass = False
        self._first_step_check = None

    def _select_strategy(
        self, op: int, step_in_backward: bool = False, algorithm: Strategy | None = None
    ) -> Strategy:
        _require_average(op)
        strategy = super()._select_strategy(op, step_in_backward, algorithm)
        if obstacle := _obstacle_of(strategy):
            raise UsageError(
                f"wrap_optimizer: {obstacle}. Use DistributedOptimizer and broadcast_parameters "
                "for it"
            )
        return strategy

    def _change_settings(self, name: str, settings: OptimizerSettings) -> None:
        _require_average(settings.op)
        super()._change_settings(name, settings)

    def _new_reducer(
        self, prefix: Callable[[], str], encoding: GradientEncoding, passes: int, **options: Any
    ) -> GradientReducer:
        return GradientReducer(prefix, encoding, 1, hook_filter=self._filter_hook, **options)

    def _build(
        self, names: list[str], settings: OptimizerSettings, strategy: Strategy, prefix: str = ""
    ) -> None:
        super()._build(names, settings, strategy, prefix)
        backward_passes.observe(self)

    def _on_new_parameters(self) -> None:
        self._statistics.search_again()

    def _reinitialize(self, named: Iterable[tuple[str, torch.Tensor]], **options: Any) -> None:
        """Repeats the constructor, and keeps the residuals, the strategy's state and the weight.

        The object stays the same, because schedulers and elastic states may refer to it.
        """
        self._reducer.undo_discarded_reductions()
        reducer, strategy, attributes = self._reducer, self._strategy, dict(self._attributes)
        residuals, strategy_state = reducer.feedback.state_dict(), strategy.state_dict()
        try:
            BackwardReducingOptimizer.__init__(self, self._inner, named, **options)
        except UsageError:
            self._attributes.update(attributes)
            raise
        rounds.unregister(self)
        reducer.release()
        if self._settings.compression not in (None, Compression.none):
            self._reducer.feedback.load_state_dict(residuals)
        if strategy_state and type(strategy) is type(self._strategy):
            self._strategy.load_state_dict(strategy_state)
        if reducer.weight is not None:
            self.set_weight(reducer.weight)

    # --- the backward pass -----------------------------------------------------------------------

    def _before_pass(self) -> None:
        self._progress.accumulated.clear()
        if self._is_member and runtime.is_initialized():
            self._sync_param_groups()
            self._reducer.register_hooks()  # for parameters that were lazy or frozen until now
            self._reducer.undo_discarded_reductions()

    @never_compile
    def _filter_hook(
        self, index: int, hook: Callable[[torch.Tensor], None], parameter: torch.Tensor
    ) -> None:
        progress = self._progress
        if not progress.accumulated:
            is_last = progress.count + 1 >= self._settings.passes
            progress.reduces = is_last and not progress.is_local and runtime.is_initialized()
            progress.is_tracked = backward_passes.enter(self)
        if not progress.is_tracked:
            backward_passes.end_with_engine(self)
        if index in progress.accumulated:
            return
        progress.accumulated.add(index)
        may_send = progress.reduces and progress.is_tracked and _is_dense_value(parameter.grad)
        if may_send and self._reducer.is_exclusive(index):
            hook(parameter)
        else:
            with self._reducer.accumulating_only():
                hook(parameter)

    def _on_nested_pass(self) -> None:
        if self._progress.reduces:
            self._extra.protect_in_flight(self._reducer)

    def _after_pass(self) -> bool:
        progress = self._progress
        if not progress.accumulated:
            return False
        self._extra.end_pass()
        if progress.is_in_method:
            parameters = self._reducer.parameters
            gradients = (parameters[index].grad for index in progress.accumulated)
            progress.has_freed_gradients |= any(each is None for each in gradients)
        progress.accumulated.clear()
        progress.count += not progress.is_local
        activity.record(self._reducer.weight)
        return progress.reduces

    def _on_empty_pass(self, has_constant_loss: bool) -> None:
        if self._progress.is_local or not self._is_member or self._reducer.is_suspended:
            return
        self._empty.add(self._reducer.weight)
        self._empty.follows_constant |= has_constant_loss

    # --- the reduction ---------------------------------------------------------------------------

    def _has_earlier_passes(self, most_per_step: int) -> bool:
        """Returns whether local sums are complete once an optimizer's ``most_per_step`` are."""
        is_complete = not self._progress.is_local and self._settings.passes <= most_per_step
        return is_complete and self._reducer.has_passes and not self._reducer.is_suspended

    def _waiting(self) -> AbstractContextManager[None]:
        return self._timing() if stopwatch.is_running else nullcontext()

    @never_compile
    def _finish_reduction(self, place: Place = Place.READ, *, for_step: bool = False) -> None:
        if not self._is_member:
            super()._finish_reduction(place, for_step=for_step)
            return
        self._step_guard.mark_used()
        self._sync_param_groups()  # as a pass does, so that all ranks find the same new layers
        rounds.reduce_in_call(self, place, for_step)
        if place >= Place.SCALER:  # the gradients are being applied
            self._progress.count = 0
            self._reducer.feedback.drop_saved()
        if self._progress.is_weight_late:
            raise UsageError(
                f"set_weight() was called on rank {runtime.rank()} after backward() had averaged "
                "the gradients. With wrap_optimizer, call it before the step's first backward pass"
            )
        if (check := self._first_step_check) is not None:
            self._first_step_check = None
            check()

    def _reduce(self, place: Place, for_step: bool) -> bool:
        is_due = super()._reduce(place, for_step)
        self._progress.is_weight_late &= not is_due
        return is_due

    def _discard_gradients(self) -> None:
        """Frees the gradients, of which only some are reduced, and undoes their effects."""
        self._discard_step()
        self._reducer.feedback.restore_all()
        for parameter in *self._reducer.parameters, *self._extra.without_optimizer():
            parameter.grad = None

    def _guard_method(self, name: str, method: Callable[..., Any]) -> Callable[..., Any]:
        if "step" in name:  # such as SAM's second_step, which replaces step()
            self._reducer.feedback.drop_saved()
        guarded = super()._guard_method(name, method)
        if not self._is_member:
            return guarded

        @wraps(method)
        def call(*args: Any, **kwargs: Any) -> Any:
            if name == "second_step":
                self._statistics.average(self._reducer, self.process_set)
            progress = self._progress
            was_in_method, progress.is_in_method = progress.is_in_method, True
            try:
                result = guarded(*args, **kwargs)
            finally:
                progress.is_in_method = was_in_method
                has_freed, progress.has_freed_gradients = progress.has_freed_gradients, False
            if has_freed and self.process_set.size() != 1:  # as LOMO's fused_backward does
                raise self._freed_gradients_error(name, "gradients")
            return result

        return call

    # --- the script's calls ----------------------------------------------------------------------

    @never_compile
    @signature_of(torch.optim.Optimizer.zero_grad)
    def zero_grad(self, *args: Any, **kwargs: Any) -> Any:
        """Calls the wrapped optimizer's ``zero_grad``, and restarts the count of passes."""
        result = super().zero_grad(*args, **kwargs)
        self._empty.clear()
        self._progress.count = 0
        self._progress.is_weight_late = False
        self._reducer.feedback.restore_residuals()
        return result

    @contextmanager
    def no_sync(self) -> Iterator[None]:
        """Returns a context in which backward passes only accumulate local gradients."""
        progress = self._progress
        before, progress.is_local = progress.is_local, True
        try:
            yield
        finally:
            progress.is_local = before

    def set_weight(self, weight: float) -> None:
        """Sets this rank's weight in the averages of the following backward passes."""
        before = self._reducer.weight
        super().set_weight(weight)
        if self._reducer.is_reduced and self._reducer.weight != before and self._progress.count:
            self._progress.is_weight_late = True

    def set_backward_passes_per_step(self, passes: int) -> None:
        """Changes ``backward_passes_per_step`` from the next backward pass on."""
        self._settings = self._settings._replace(passes=checked_passes(passes))

    def flush(self) -> None:
        """Averages the error-feedback residuals. Collective."""
        self._reducer.undo_discarded_reductions()
        self._reducer.feedback.drop_saved()
        super().flush()

    def load_state_dict(self, state_dict: dict[str, Any], *more: Any, **options: Any) -> Any:
        """Loads the state of the wrapped optimizer, the strategy and the error feedback."""
        self._reducer.feedback.drop_saved()
        return super().load_state_dict(state_dict, *more, **options)

    # --- for elastic states and copies -----------------------------------------------------------

    def _after_broadcast(self) -> None:
        """Leaves missing gradients None."""

    def _discard_step(self) -> None:
        super()._discard_step()
        self._extra.discard()
        self._empty.clear()
        self._progress.count = 0
        self._progress.is_weight_late = self._has_missed_pass = False

    def _step_state(self) -> dict[str, Any]:
        count = min(self._progress.count, self._settings.passes - 1)
        trainable = (name for name, _ in self._strategy.replica_tensors())
        return super()._step_state() | {"passes": dict.fromkeys(trainable, count) if count else {}}

    def _load_step_state(self, saved: dict[str, Any]) -> None:
        super()._load_step_state(saved | {"passes": {}})
        self._progress.count = max(saved["passes"].values(), default=0)

    def __getstate__(self) -> dict[str, Any]:
        others = self._extra.other_parameters.items()
        return super().__getstate__() | {
            "others": {n: p for n, p in others if p.requires_grad},
            "normalization": self._statistics.layers,
        }

    def __setstate__(self, state: dict[str, Any]) -> None:
        super().__setstate__(state)
        self._extra.other_parameters = state["others"]
        self._statistics = RunningStatistics(state.get("normalization", []))  # 0.6 has none


def _is_dense_value(gradient: torch.Tensor | None) -> bool:
    return gradient is not None and not (gradient.is_sparse or gradient.requires_grad)


def _require_average(op: int) -> None:
    if op != ReduceOp.AVERAGE:
        raise UsageError(
            f"wrap_optimizer: op={ReduceOp(op).name.title()} is not supported, because a backward "
            "pass may add to reduced gradients, and only an average can be reduced again. For a "
            "sum, multiply the loss by hvd.size(). Otherwise use DistributedOptimizer"
        )


def _obstacle_of(strategy: Strategy) -> str:
    """Returns why ``.grad`` cannot hold the average after each pass, or "" if it can."""
    kind = type(strategy)
    if strategy.frees_gradients:
        return f"{strategy.frees_gradients} frees the gradients before backward() returns"
    if not strategy.reduces_gradients:
        return f"{kind.__name__} never averages the gradients"
    if (kind.custom_reduce, kind.grad_ready) != (Strategy.custom_reduce, Strategy.grad_ready):
        return (
            f"{kind.__name__} reduces the gradients itself, once per step, and its state would "
            "keep a part of each pass that the script discards"
        )
    return ""
