"""The strategy that splits the optimizer step among the ranks of a host."""

from __future__ import annotations

import warnings
import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import optim
from torch.optim.optimizer import _global_optimizer_pre_hooks

from hora import _core
from hora.errors import DivergenceWarning, MismatchError, UsageError
from hora.ops import ReduceOp, SequenceCounter
from hora.torch.algorithms.host_group import HostGroup, is_on_this_host
from hora.torch.algorithms.shard_layout import Piece, ShardLayout
from hora.torch.algorithms.shared_state import SharedState, State, has_other_values
from hora.torch.operations.allreduces import allreduce_
from hora.torch.optimizer.optimizer_settings import OptimizerSettings
from hora.torch.optimizer.parameter_names import parameters_of
from hora.torch.optimizer.partial_step import SplitCheck, eager, global_state, is_compiling, step_on
from hora.torch.optimizer.reducer.reducer import GradientReducer
from hora.torch.optimizer.replica_check import allreduce_max, checksum
from hora.torch.optimizer.strategy import Strategy

__all__ = ["ShardedUpdate"]

_groups = SequenceCounter()  # only its reset_count is used, to detect a new group of ranks

_Batch = list[tuple[Piece, State]]


class ShardedUpdate(Strategy):
    """Splits the optimizer's step and state among the ranks of each host.

    Each rank averages one share of the gradients, updates that share of the parameters while it is
    in the cache, and publishes the result through shared memory. The results match ``AllReduce()``
    up to rounding, and are identical on all ranks. Parameters must be on the CPU.

    The element-wise optimizers of ``torch.optim`` are sharded by slices, and Adafactor and Muon by
    whole parameters. Any other class, and a patched or compiled step, falls back to ``AllReduce()``
    with a warning, unless the optimizer is wrapped with ``independent_parameters=True``. Parameters
    with sparse gradients are updated on every rank.

    The ranks of a host share one copy of ``optimizer.state``. ``state_dict()`` returns a complete
    copy without communication, in the format of the wrapped optimizer.

    With several hosts, ``synchronize()``, ``GradScaler``, compression or weights, an allreduce
    precedes the sharded step. Otherwise no rank holds all averaged gradients, so ``step()`` sets
    ``.grad`` to None.
    """

    reduces_gradients = True
    calls_closure = True
    trains_apart = False

    def attach(
        self,
        optimizer: torch.optim.Optimizer,
        reducer: GradientReducer,
        settings: OptimizerSettings,
    ) -> None:
        """Validates the parameters. The first step allocates the shared memory."""
        super().attach(optimizer, reducer, settings)
        self._check_devices(parameters_of(optimizer))
        self._process_set, self._op = settings.process_set, settings.op
        self._check = SplitCheck(optimizer, settings, "ShardedUpdate falls back to AllReduce()")
        self.updates_parameters = self._check.accepts_class()
        self._may_reduce = self._op in (ReduceOp.AVERAGE, ReduceOp.SUM) and not (
            settings.is_compressed or settings.views or settings.overlap
        )
        if self.updates_parameters:  # a wrapper may not support the hooks
            self._state = SharedState(optimizer)
        self._layout: ShardLayout | None = None
        self._reset_count = -1
        self._is_deferred = False  # the gradients of this step are still local
        if self.updates_parameters and _core.is_initialized() and self._reduces_in_update():
            reducer.disable_overlap()

    def defer_reduction(self, is_allowed: bool) -> bool:
        """Returns whether all ranks can leave the reduction to the update."""
        self._is_deferred = False
        if self._is_sharded() and self._is_one_host():
            is_allowed &= self._may_reduce and not _has_step_pre_hooks(self.optimizer)
            is_allowed &= self._check.accepts_step()
            (count,) = self._sum(is_allowed and self.reducer.has_plain_gradients())
            self._is_deferred = count == self._process_set.size()
        return self._is_deferred

    def run_step(self, step: Callable[[Any], Any], closure: Callable[[], Any] | None) -> Any:
        """Runs the sharded update if it is safe on all ranks, and otherwise the ordinary step."""
        if self._agree_to_shard(closure is not None, is_compiling()):
            return self._run_sharded_step(closure)
        return step(closure)

    @eager
    def _agree_to_shard(self, has_closure: bool, is_compiled: bool) -> bool:
        if not self._is_sharded():
            return False
        if self._is_deferred and not has_closure:  # all ranks have accepted the step
            return True
        (objections,) = self._sum(not self._check.accepts_step(is_compiled=is_compiled))
        return not objections or self._check.reject("another rank has a patched or compiled step")

    @eager
    def _run_sharded_step(self, closure: Callable[[], Any] | None) -> Any:
        """Runs the closure and the update, inside one call of the optimizer's step hooks."""

        def step(_: torch.optim.Optimizer, closure: Callable[[], Any] | None = None) -> Any:
            loss = None if closure is None else torch.enable_grad()(closure)()
            self._update()
            return loss

        self.optimizer._opt_called = True  # type: ignore[attr-defined]  # schedulers check this
        with self.aliasing_state():
            args = () if closure is None else (closure,)
            return optim.Optimizer.profile_hook_step(step)(self.optimizer, *args)

    def discard_step(self) -> None:
        """Forgets that the reduction was left to the update."""
        self._is_deferred = False

    def after_join(self) -> None:
        """Drops a layout that was made without some of the ranks."""
        if self._layout is not None and self._layout.host.total != self._process_set.size():
            self._layout = None

    @contextmanager
    def aliasing_state(self) -> Iterator[None]:
        """Returns a context in which the optimizer uses the shared state without copying it."""
        if not self.updates_parameters:
            yield
            return
        before, self._state.is_owner_active = self._state.is_owner_active, True
        try:
            yield
        finally:
            self._state.is_owner_active = before

    def _is_sharded(self) -> bool:
        if not self.updates_parameters or self._process_set.size() == 1:
            return False
        topology = _core.topology()
        return topology.cross_size != topology.size  # otherwise every host has a single rank

    def _is_one_host(self) -> bool:
        ranks = self._process_set.ranks
        return is_on_this_host(ranks[0]) and is_on_this_host(ranks[-1])

    def _reduces_in_update(self) -> bool:
        return self._may_reduce and self._is_one_host()

    @torch.no_grad()
    def _update(self) -> None:
        is_deferred, self._is_deferred = self._is_deferred, False
        layout, batches = self._begin(is_deferred)
        failure: Exception | None = None
        fits = self._state.covers(layout)
        try:
            fits &= self._update_own_pieces(layout, batches, is_deferred)
        except Exception as error:  # the other ranks must not wait for this one
            failure = error
        updated = [pair for batch in batches for pair in batch]
        has_values = any(has_other_values(state) for _, state in updated)
        digest = _digest_of_options(self.optimizer)
        failures, misfits, with_values, total, squares = self._sum(
            failure is not None, not fits, has_values, digest, digest * digest
        )
        if failures:
            raise failure or UsageError(
                "ShardedUpdate: the optimizer's step raised an exception on another rank, so the "
                "parameters are partly updated. See that rank's error"
            )
        layout.fetch()
        if misfits or with_values:
            self._state.exchange(self.optimizer, layout, updated, reallocates=misfits > 0)
            self._sum(0)  # no rank may read the state before all have written it
        else:
            self._state.expose(self.optimizer)
        for parameter in layout.parameters if is_deferred else ():
            parameter.grad = None
        if layout.host.total * squares != total * total:  # n Σ x² = (Σ x)² only if all x are equal
            raise MismatchError(
                "ShardedUpdate: the options in param_groups, such as lr, differ between the ranks. "
                "Step schedulers on all ranks. If the optimizer computes options from all of its "
                "parameters, it cannot be sharded: remove independent_parameters=True"
            )

    def _begin(self, is_deferred: bool) -> tuple[ShardLayout, list[_Batch]]:
        """Waits until all ranks are ready to update, and returns this rank's work."""
        named = sorted(self.replica_tensors(), key=lambda pair: pair[0])
        parameters = [p for _, p in named if p.grad is None or not p.grad.is_sparse]
        layout = self._layout
        if not (layout and self._reset_count == _groups.reset_count and layout.matches(parameters)):
            layout = None
        while True:
            batches = []
            if layout is not None:
                if is_deferred:
                    layout.stage_gradients()
                batches = [
                    [(piece, self._state.state_of(self.optimizer, piece)) for piece in batch]
                    for batch in layout.batches
                ]
            present, stale, modified = self._sum(1, layout is None, self._state.poll_modified())
            if modified > 1:
                warnings.warn(
                    "ShardedUpdate: several ranks modified optimizer.state in place. The ranks of "
                    "a host share these tensors, so each rank's change was applied to all. Assign "
                    "new tensors instead, as in state[key] = state[key] * 0.5",
                    RuntimeWarning,
                    stacklevel=2,
                )
            if layout is not None and not stale and present == layout.host.total:
                return layout, batches
            layout = self._make_layout(parameters)

    def _make_layout(self, parameters: list[torch.Tensor]) -> ShardLayout:
        self._check_devices(parameters)
        self._layout, self._reset_count = None, _groups.reset_count
        self._compare_states(parameters)
        self._state.forget(self.optimizer, kept=parameters)
        self._layout = ShardLayout(
            HostGroup(self._process_set, self._op_name()),
            parameters,
            splits=self._check.is_elementwise(),
            reduces=self._reduces_in_update(),
            is_fused=bool(self.optimizer.defaults.get("fused")),
        )
        if self._reduces_in_update():
            buffers = self._layout.gradients.items()
            self.reducer.set_views({p: buffer for p, buffer in buffers if buffer.is_contiguous()})
        return self._layout

    def _update_own_pieces(
        self, layout: ShardLayout, batches: list[_Batch], is_deferred: bool
    ) -> bool:
        """Updates and publishes the pieces. Returns whether their state fits the shared memory."""
        optimizer = self.optimizer
        sharded = set(layout.parameters)
        replicated = [
            p for p in parameters_of(optimizer) if p not in sharded and p.grad is not None
        ]
        divisor = layout.host.size if self._op == ReduceOp.AVERAGE else 1
        fits = True
        for batch in batches:
            work = []
            for piece, state in batch:
                if is_deferred:
                    layout.reduce(piece, divisor)
                work.append((piece.parameter, _tensor_of(piece), state))
            if batch is batches[-1]:
                work += [(p, p, optimizer.state[p]) for p in replicated]
            step_on(optimizer, work)
            for piece, state in batch:
                layout.publish(piece)
                fits &= self._state.store(piece, state)
        return fits

    def _compare_states(self, parameters: list[torch.Tensor]) -> None:
        """Warns if the optimizer state differs between ranks, judging by the smallest parameter."""
        state = self.optimizer.state.get(min(parameters, key=torch.numel), {}) if parameters else {}
        digest = sum(checksum(each) for each in state.values() if isinstance(each, torch.Tensor))
        high, low = allreduce_max([digest, -digest], self._process_set, self._op_name())
        if high != -low:
            warnings.warn(
                "ShardedUpdate: the ranks have different optimizer states. Call "
                "hvd.broadcast_optimizer_state(optimizer, root_rank) after loading a checkpoint "
                "on one rank, and after join()",
                DivergenceWarning,
                stacklevel=2,
            )

    def _check_devices(self, parameters: Sequence[torch.Tensor]) -> None:
        for parameter in parameters:
            if not parameter.is_cpu:
                raise UsageError(
                    f"ShardedUpdate: parameter '{self.reducer.names_by_parameter[parameter]}' is "
                    f"on {parameter.device}, but ranks can share only CPU memory. Use AllReduce(), "
                    'or PyTorch\'s FSDP2 or ZeroRedundancyOptimizer with the backend "hora"'
                )

    def _op_name(self) -> str:
        return f"{self.reducer.prefix}sharded update"

    def _sum(self, *numbers: int) -> list[int]:
        """Returns the sums over the ranks that have not joined. Also a barrier."""
        self.reducer.assign_names()
        tensor = torch.tensor(numbers, dtype=torch.int64, device="cpu")
        # A name that keeps its shape is negotiated from the cache.
        name, process_set = f"{self._op_name()}.{len(numbers)}", self._process_set
        return allreduce_(tensor, name=name, op=ReduceOp.SUM, process_set=process_set).tolist()


def _has_step_pre_hooks(optimizer: torch.optim.Optimizer) -> bool:
    """Returns whether the script has hooks that could read the gradients before the update."""
    hooks = *optimizer._optimizer_step_pre_hooks.values(), *_global_optimizer_pre_hooks.values()
    return not all(isinstance(getattr(hook, "__self__", None), SharedState) for hook in hooks)


def _tensor_of(piece: Piece) -> torch.Tensor:
    """Returns a tensor that an optimizer can treat as a parameter, with its gradient."""
    parameter = piece.parameter
    if piece.is_whole:
        return parameter
    tensor = piece.of(parameter.detach())
    tensor.grad = None if parameter.grad is None else piece.of(parameter.grad)
    return tensor


def _digest_of_options(optimizer: torch.optim.Optimizer) -> int:
    """Returns 20 bits that depend on the numbers in ``param_groups`` and in the global state."""
    groups = [
        sorted((key, _numbers_in(group[key])) for key in group.keys() - {"params", "param_names"})
        for group in optimizer.param_groups
    ]
    groups.append(sorted((str(key), _numbers_in(v)) for key, v in global_state(optimizer).items()))
    numbers = sorted([option for option in group if option[1]] for group in groups)
    return zlib.crc32(repr(numbers).encode()) >> 12


def _numbers_in(value: object) -> list[float]:
    """Returns the numbers of an option, such as ``lr`` or ``betas``."""
    if isinstance(value, (tuple, list)):
        return [number for item in value for number in _numbers_in(item)]
    if isinstance(value, (int, float)) or (isinstance(value, torch.Tensor) and value.numel() == 1):
        return [float(value)]
    return []
