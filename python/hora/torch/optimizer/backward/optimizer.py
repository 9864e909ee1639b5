"""The optimizer that ``wrap_optimizer`` returns. Pickles refer to its class by name."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import wraps
from typing import Any

import torch

from hora.core.ops import ReduceOp
from hora.errors import UsageError
from hora.torch.compression import Compression
from hora.torch.optimizer.backward.passes import BackwardPasses
from hora.torch.optimizer.backward.running_statistics import RunningStatistics
from hora.torch.optimizer.distributed_optimizer import DistributedOptimizer
from hora.torch.optimizer.optimizer_settings import OptimizerSettings, checked_passes
from hora.torch.optimizer.reducer.contract import REDUCES_IN_BACKWARD
from hora.torch.optimizer.reducer.votes import Place
from hora.torch.optimizer.strategy import Strategy
from hora.torch.optimizer.wrapped_optimizer import signature_of
from hora.torch_patches.dynamo import never_compile


class BackwardReducingOptimizer(DistributedOptimizer):
    """A ``DistributedOptimizer`` that reduces the gradients before ``backward()`` returns.

    It forwards the script's calls to its ``BackwardPasses``, which decides when to reduce.
    """

    _contract = REDUCES_IN_BACKWARD
    _expects_skip_synchronize = False
    _passes: BackwardPasses

    def _wrap(self, optimizer: torch.optim.Optimizer) -> None:
        super()._wrap(optimizer)
        self._passes = BackwardPasses()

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

    def _build(
        self,
        names: list[str],
        settings: OptimizerSettings,
        strategy: Strategy,
        number: int | None = None,
        on_unknown_pass: Callable[[], None] | None = None,
    ) -> None:
        super()._build(names, settings, strategy, number, self._passes.on_gradient)
        self._passes.per_step = settings.passes
        self._passes.attach(self._synchronizer)

    def _reinitialize(self, named: Iterable[tuple[str, torch.Tensor]], **options: Any) -> None:
        """Repeats the constructor, and keeps the residuals, the strategy's state and the weight.

        The object stays the same, because schedulers and elastic states may refer to it.
        """
        self._reducer.undo_discarded_reductions()
        passes, strategy, attributes = self._passes, self._strategy, dict(self._attributes)
        residuals, strategy_state = passes.reducer.feedback.state_dict(), strategy.state_dict()
        try:
            BackwardReducingOptimizer.__init__(self, self._inner, named, **options)
        except UsageError:
            self._attributes.update(attributes)
            raise
        passes.detach()
        if self._settings.compression not in (None, Compression.none):
            self._reducer.feedback.load_state_dict(residuals)
        if strategy_state and type(strategy) is type(self._strategy):
            self._strategy.load_state_dict(strategy_state)
        self._apply_weight()

    # --- the script's calls ----------------------------------------------------------------------

    @never_compile
    def _finish_reduction(self, place: Place = Place.READ, *, for_step: bool = False) -> None:
        if not self._is_member:
            super()._finish_reduction(place, for_step=for_step)
            return
        self._step_guard.mark_used()
        try:
            self._passes.reduce_in_call(place, for_step)
        except torch.cuda.OutOfMemoryError:  # the script may continue with the next step
            self._remove_scaler_attributes()
            raise

    def _guard_method(self, name: str, method: Callable[..., Any]) -> Callable[..., Any]:
        if "step" in name:  # such as SAM's second_step, which replaces step()
            self._reducer.feedback.after_use()
        guarded = super()._guard_method(name, method)
        if not self._is_member:
            return guarded

        @wraps(method)
        def call(*args: Any, **kwargs: Any) -> Any:
            if name == "second_step":
                self._passes.statistics.average(self._reducer, self.process_set)
            with self._passes.freed_gradients() as freed:
                result = guarded(*args, **kwargs)
            if freed and self.process_set.size() != 1:  # as LOMO's fused_backward does
                raise self._freed_gradients_error(name, "gradients")
            return result

        return call

    @never_compile
    @signature_of(torch.optim.Optimizer.zero_grad)
    def zero_grad(self, *args: Any, **kwargs: Any) -> Any:
        """Calls the wrapped optimizer's ``zero_grad``, and restarts the count of passes."""
        result = super().zero_grad(*args, **kwargs)
        self._passes.restart()
        return result

    @contextmanager
    def no_sync(self) -> Iterator[None]:
        """Returns a context in which backward passes only accumulate local gradients."""
        passes = self._passes
        before, passes.is_local = passes.is_local, True
        try:
            yield
        finally:
            passes.is_local = before

    def set_weight(self, weight: float) -> None:
        """Sets this rank's weight in the averages of the following backward passes."""
        before = self._reducer.weight
        super().set_weight(weight)
        if self._reducer.weight != before:
            self._passes.after_new_weight()

    def _averaged_parameters(self) -> list[torch.Tensor]:
        return super()._averaged_parameters() + self._passes.extra.unheld_parameters()

    def set_backward_passes_per_step(self, passes: int) -> None:
        """Changes ``backward_passes_per_step`` from the next backward pass on."""
        self._passes.per_step = checked_passes(passes)
        self._settings = self._settings._replace(passes=self._passes.per_step)

    # --- for elastic states and copies -----------------------------------------------------------

    def _discard_step(self) -> None:
        super()._discard_step()
        self._passes.discard_step()

    def _step_state(self) -> dict[str, Any]:
        count = min(self._passes.count, self._settings.passes - 1)
        trainable = (name for name, _ in self._strategy.replica_tensors())
        return super()._step_state() | {"passes": dict.fromkeys(trainable, count) if count else {}}

    def _load_step_state(self, saved: dict[str, Any]) -> None:
        super()._load_step_state(saved | {"passes": {}})
        self._passes.count = max(saved["passes"].values(), default=0)

    def __getstate__(self) -> dict[str, Any]:
        others = self._passes.extra.other_parameters.items()
        return super().__getstate__() | {
            "others": {n: p for n, p in others if p.requires_grad},
            "normalization": self._passes.statistics.layers,
        }

    def __setstate__(self, state: dict[str, Any]) -> None:
        super().__setstate__(state)
        self._passes.extra.other_parameters = state["others"]
        self._passes.statistics = RunningStatistics(state.get("normalization", []))  # 0.6 has none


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
