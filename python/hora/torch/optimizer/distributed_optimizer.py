"""The optimizer wrapper that averages gradients over all ranks.

``DistributedOptimizer`` behaves like the optimizer that it wraps: learning-rate schedulers accept
it, ``state`` and ``param_groups`` are the wrapped optimizer's own objects, and it can be pickled
and copied. To clip or inspect the reduced gradients before the step:

    loss.backward()
    optimizer.synchronize()
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    with optimizer.skip_synchronize():
        optimizer.step()
"""

from __future__ import annotations

import copy
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from functools import partial, wraps
from typing import Any

import torch

from hora import runtime
from hora._internal.script_warnings import warn
from hora.core.ops import ReduceOp, SequenceCounter
from hora.diagnosis.advice import DATA_PARALLEL_REMEDY
from hora.errors import HoraError, UsageError
from hora.membership import detect
from hora.process_sets import ProcessSet, global_process_set, id_of
from hora.torch.compression import Compression
from hora.torch.operations.loss_scales import record_scaler
from hora.torch.operations.residual_guard import guard_for
from hora.torch.operations.validation import resolve_op
from hora.torch.optimizer import activity
from hora.torch.optimizer.adasum import Adasum
from hora.torch.optimizer.in_backward import InBackward
from hora.torch.optimizer.optimizer_settings import (
    OptimizerSettings,
    checked_bucket_cap,
    checked_passes,
    compression_or_default,
)
from hora.torch.optimizer.parameter_names import (
    default_names,
    distinct_parameters,
    names_from_pairs,
)
from hora.torch.optimizer.part_share import Share, rescale_gradients
from hora.torch.optimizer.partial_step import VERIFIED, is_compiling
from hora.torch.optimizer.reducer import carried_gradients
from hora.torch.optimizer.reducer.access_watch import is_in_backward
from hora.torch.optimizer.reducer.buckets import DEFAULT_BUCKET_CAP_MB
from hora.torch.optimizer.reducer.contract import REDUCES_IN_STEP
from hora.torch.optimizer.reducer.encoding import CompressionOption
from hora.torch.optimizer.reducer.groups import Groups, group_indices, resolve_groups
from hora.torch.optimizer.reducer.phase import Phase
from hora.torch.optimizer.reducer.reducer import GradientReducer
from hora.torch.optimizer.reducer.step_guard import StepGuard
from hora.torch.optimizer.reducer.votes import Place
from hora.torch.optimizer.reducer.weighted_average import averaged_loss
from hora.torch.optimizer.step_arguments import Closure, StepArguments
from hora.torch.optimizer.strategy import AllReduce, Strategy
from hora.torch.optimizer.synchronizer import Synchronizer
from hora.torch.optimizer.wrapped_optimizer import WrappedOptimizer, signature_of
from hora.torch_patches.dynamo import never_compile

__all__ = ["DistributedOptimizer"]

# Numbers the optimizers of each process set in order of construction, which is the same on all
# ranks. Two optimizers (of a GAN, for example) can therefore have parameters of the same name.
_constructed = SequenceCounter("optimizers")


class DistributedOptimizer(WrappedOptimizer):
    """Wraps an optimizer so that ``step`` uses gradients reduced over all ranks.

    This class has Horovod's semantics. A new script is simpler with ``wrap_optimizer``.

    Every rank must take part in every step. The first step verifies that all ranks have the same
    parameters under the same names. Parameters that all ranks replace, add or remove in
    ``param_groups`` are tracked from the next step on.

    On CPUs, a step applies the average of what ``.grad`` holds on each rank, however it got there:
    by any number of backward passes, by assignment, or after ``zero_grad()``. ``.grad`` is the
    local gradient until it is reduced: by ``step()``, or earlier by ``synchronize()``,
    ``GradScaler`` or iterating over a group's "params". These calls wait for all ranks; reading
    "lr" never communicates. A change that all ranks make alike to reduced gradients, such as
    clipping, needs no second reduction.

    A parameter that requires grad but has no gradient on this rank contributes zeros, because
    another rank may have used it. As in Horovod, the parameter has a gradient afterwards, so weight
    decay applies to it.

    CUDA gradients are sent in buckets as they become ready, after the work of the streams that
    computed them. ``step`` and ``synchronize`` make the current stream wait for the
    reductions; the host waits only if they are staged through host memory. Not thread-safe.

    Args:
        optimizer: The optimizer to wrap. Its state is kept.
        named_parameters: (name, parameter) pairs that cover all parameters of the optimizer, such
            as ``model.named_parameters()``. The names must be the same on all ranks and appear in
            error messages. By default, parameters are named by group and index, which hides a
            different order of parameters with equal shapes and values.
        compression: ``Compression.fp16`` or ``bf16`` halve the bytes sent; ``.grad`` keeps its
            dtype. Codecs such as ``hvd.Int8()`` and ``hvd.TopK(share=0.01)`` are for slow networks.
            A dict maps regular expressions to a codec or None; the first one found in a parameter's
            name applies. "auto" measures in the first step whether a codec saves time across hosts.
        backward_passes_per_step: Number of backward passes whose gradients are accumulated locally
            (summed, not averaged) before they are sent. With ``wrap_optimizer``, ``.grad`` is thus
            local after all but the last of these passes, and must not be clipped before it. With
            ``DistributedOptimizer`` on CPUs, the number affects only the overlap.
        op: Average (default), Sum, Min, Max or Product. Adasum combines the ranks' parameter
            updates instead of their gradients, so each rank has its own optimizer state.
        gradient_predivide_factor: With Average, gradients are divided by this factor before the sum
            and by size / factor after it, which avoids overflow in 16-bit sums.
        num_groups: Deprecated; use ``groups``.
        groups: A number of groups of consecutive parameters, or lists of parameters. A group is one
            operation, started when its last gradient is ready. Other gradients are reduced singly
            on CPUs, and in buckets on GPUs.
        sparse_as_dense: Reduce sparse gradients as dense tensors instead of gathering their rows.
        process_set: The ranks that train together. On other ranks, ``step`` is local.
        gradient_as_bucket_view: Store CPU gradients in symmetric memory, where they are reduced
            without a copy. The memory lives as long as the optimizer, and the constructor becomes a
            collective call, except in elastic jobs. CUDA gradients are not moved.
        step_in_backward: Update buckets of parameters during the backward pass and free their
            gradients. ``GradScaler``, closures, groups, Adasum and clipping are rejected. An
            exception in the backward pass leaves the parameters partly updated.
        overlap: True reduces gradients on a background thread during the backward pass. The default
            is True between hosts and for CUDA parameters. It may differ between ranks. With
            ``wrap_optimizer``, False reduces them at the end of the pass, and a script sees no
            other difference. With ``DistributedOptimizer``, False reduces them in ``step`` or
            ``synchronize``. That class overlaps on CPUs with a copy of the gradients, which never
            changes a result. It reduces CUDA gradients and bucket views in place, so the script
            must call ``synchronize()`` before it accesses them; views overlap only with True.
        algorithm: The ``Strategy`` that synchronizes the ranks, such as ``ShardedUpdate()``,
            ``LocalSGD(...)`` or a user-defined one. The default is ``AllReduce()``.
        pruned: A model that is or will be pruned with ``torch.nn.utils.prune``. Gradients of pruned
            elements are not sent. All ranks must have the same masks.
        check_replicas: Compare checksums of the parameters across the ranks at steps 1, 2, 4, 8 and
            so on, and issue a ``DivergenceWarning`` if they differ. If divided calls read them, a
            difference beyond rounding raises ``MismatchError`` instead. Must be equal on all ranks.
        independent_parameters: Declares that the optimizer's step updates each parameter in
            ``param_groups`` independently of all others. Without it, ``ShardedUpdate`` and
            ``step_in_backward`` split only the unmodified steps of verified ``torch.optim``
            classes, and run any other step on all parameters. Must be equal on all ranks.
        bucket_cap_mb: A bucket of CUDA gradients closes once it has this many MiB. Each bucket is
            one NCCL call, and a gradient of this size is a bucket of its own. If the ranks pass
            different values, the largest applies.

    Raises:
        UsageError: An argument is invalid, or the options cannot be combined.
    """

    _contract = REDUCES_IN_STEP
    _expects_skip_synchronize = True  # as Horovod does, for a step() after synchronize()
    _settings: OptimizerSettings
    _strategy_spec: Strategy  # as passed by the caller; never attached
    _strategy: Strategy  # the attached copy
    _reducer: GradientReducer
    _synchronizer: Synchronizer
    _step_guard: StepGuard
    _is_member: bool
    _set_id: int  # the ID that the process set had when the reducer was built
    _initial_groups: int  # the number of parameter groups at that time
    _script_weight: float | None = None  # from set_weight
    _share: Share | None = None  # from wrap_loader, while the ranks' parts differ
    _is_rescaled = False  # the present local gradients have had another share

    def __init__(  # noqa: PLR0917 - Horovod's signature
        self,
        optimizer: torch.optim.Optimizer,
        named_parameters: Iterable[tuple[str, torch.Tensor]] | None = None,
        compression: CompressionOption = Compression.none,
        backward_passes_per_step: int = 1,
        op: int = ReduceOp.AVERAGE,
        gradient_predivide_factor: float = 1.0,
        num_groups: int = 0,
        groups: Groups = None,
        sparse_as_dense: bool = False,
        process_set: ProcessSet = global_process_set,
        *,
        gradient_as_bucket_view: bool = False,
        step_in_backward: bool = False,
        overlap: bool | None = None,
        algorithm: Strategy | None = None,
        pruned: torch.nn.Module | None = None,
        check_replicas: bool = True,
        independent_parameters: bool = False,
        bucket_cap_mb: float = DEFAULT_BUCKET_CAP_MB,
    ) -> None:
        op = resolve_op(op)
        strategy = self._select_strategy(op, step_in_backward, algorithm)
        self._wrap(optimizer)
        parameters = distinct_parameters(optimizer)
        settings = OptimizerSettings(
            compression_or_default(compression, op, process_set, parameters),
            backward_passes_per_step,
            op,
            gradient_predivide_factor,
            group_indices(resolve_groups(groups, num_groups), parameters),
            sparse_as_dense,
            process_set,
            gradient_as_bucket_view,
            overlap,
            pruned,
            check_replicas,
            independent_parameters,
            checked_bucket_cap(bucket_cap_mb),
        )
        pairs = None if named_parameters is None else list(named_parameters)
        names = default_names(optimizer) if pairs is None else names_from_pairs(parameters, pairs)
        self._build(names, settings, strategy)
        if pairs and self._strategy.updates_parameters:
            held = set(names)
            self._strategy.other_parameters = [pair for pair in pairs if pair[0] not in held]
        self._reducer.assign_names()
        if not detect.is_elastic():  # the other ranks do not construct it again for a new rank
            self._reducer.allocate_views()

    def _select_strategy(
        self, op: int, step_in_backward: bool = False, algorithm: Strategy | None = None
    ) -> Strategy:
        """Returns the strategy that the options select. Raises ``UsageError`` if they conflict."""
        if op == ReduceOp.ADASUM and step_in_backward:
            raise UsageError("op=Adasum needs all gradients at once. Remove step_in_backward=True")
        if algorithm is None:
            if op == ReduceOp.ADASUM:
                return Adasum()
            return InBackward() if step_in_backward else AllReduce()
        if not isinstance(algorithm, Strategy):
            raise UsageError(
                f"algorithm={algorithm!r} is not a Strategy instance, like hvd.LocalSGD(every=10)"
            )
        if op == ReduceOp.ADASUM or step_in_backward:
            raise UsageError(
                "op=Adasum and step_in_backward=True each select an algorithm. Remove either them "
                f"or algorithm={type(algorithm).__name__}(...)"
            )
        return algorithm

    def _build(
        self,
        names: list[str],
        settings: OptimizerSettings,
        strategy: Strategy,
        number: int | None = None,
        on_unknown_pass: Callable[[], None] | None = None,
    ) -> None:
        """Creates the reducer. With ``on_unknown_pass``, the caller counts the backward passes."""
        self._settings = settings
        self._strategy_spec = strategy
        self._strategy = copy.copy(strategy)
        process_set = settings.process_set
        encoding = settings.encoding(names)
        parameters = distinct_parameters(self._inner)
        set_id = self._set_id = encoding.op_options.process_set
        self._is_member = set_id == 0 or process_set.included()
        self._initial_groups = len(self._inner.param_groups)
        passes = checked_passes(settings.passes)
        has_listener = type(strategy).grad_ready is not Strategy.grad_ready
        is_custom = type(strategy).custom_reduce is not Strategy.custom_reduce
        self._reducer = GradientReducer(
            lambda: _constructed.next(set_id) if number is None else number,
            encoding,
            self._contract,
            passes=passes if on_unknown_pass is None else 1,
            active=self._is_member and (strategy.reduces_gradients or has_listener),
            overlaps=settings.overlap,
            has_views=settings.views,
            bucket_cap_mb=settings.bucket_cap_mb,
            listener=self._strategy.grad_ready if has_listener else None,
            custom=self._strategy.custom_reduce if is_custom else None,
            on_unknown_pass=on_unknown_pass,
        )
        self._synchronizer = Synchronizer(
            self._inner,
            self._reducer,
            self._strategy,
            settings,
            call=self._contract.call,
            is_member=self._is_member,
        )
        if strategy.reduces_gradients:
            self._reducer.feedback.guard = guard_for(settings.compression, parameters)
        # SparseAdam's gradients are sparse, even on a rank that never looks up a row.
        sparse_dim = int(isinstance(self._inner, torch.optim.SparseAdam))
        for name, parameter in zip(names, parameters, strict=True):
            self._reducer.add(name, parameter, sparse_dim)
        self._reducer.group(settings.groups)
        self._step_guard = self._reducer.guard_step(self._inner)
        self._strategy.attach(self._inner, self._reducer, settings)
        if self._is_member:
            self._reducer.claim()

    @property
    def compression(self) -> CompressionOption:
        """The ``compression`` argument; for "auto", the codec selected in the first step."""
        requested = self._settings.compression
        return self._reducer.codec if requested == "auto" else requested

    @property
    def backward_passes_per_step(self) -> int:
        """The number of backward passes that are accumulated before a reduction."""
        return self._settings.passes

    @backward_passes_per_step.setter
    def backward_passes_per_step(self, passes: int) -> None:
        self.set_backward_passes_per_step(passes)

    @property
    def op(self) -> int:
        """The reduction operator."""
        return self._settings.op

    @op.setter
    def op(self, op: int) -> None:
        self._change_settings("op", self._settings._replace(op=resolve_op(op)))

    @property
    def gradient_predivide_factor(self) -> float:
        """The factor by which gradients are divided before they are summed."""
        return self._settings.predivide

    @gradient_predivide_factor.setter
    def gradient_predivide_factor(self, factor: float) -> None:
        self._change_settings(
            "gradient_predivide_factor", self._settings._replace(predivide=factor)
        )

    @property
    def sparse_as_dense(self) -> bool:
        """Whether sparse gradients are reduced as dense tensors."""
        return self._settings.sparse_as_dense

    @sparse_as_dense.setter
    def sparse_as_dense(self, is_dense: bool) -> None:
        self._change_settings("sparse_as_dense", self._settings._replace(sparse_as_dense=is_dense))

    @property
    def process_set(self) -> ProcessSet:
        """The ranks that train together."""
        return self._settings.process_set

    def _change_settings(self, name: str, settings: OptimizerSettings) -> None:
        """Applies an assignment to an option, which Horovod permits. All ranks must make it."""
        if settings == self._settings:
            return
        if type(self._strategy) is not AllReduce or settings.op == ReduceOp.ADASUM:
            raise UsageError(
                f"{name} cannot change with an algorithm other than AllReduce(). Pass it to "
                f"{self._contract.call}"
            )
        if self._reducer.pending or self._reducer.is_reduced:
            raise UsageError(f"{name} cannot change during a step. Assign it after step()")
        settings.op_options()  # validates them
        names = self._names()
        residuals = self._reducer.feedback.state_dict()
        weight = self._reducer.weight
        self._build(names, settings, self._strategy_spec, self._reducer.close())
        self._reducer.assign_names()
        self._reducer.feedback.load_state_dict(residuals)
        if weight is not None:
            self._strategy.set_weight(weight)

    @property
    def _parameter_names(self) -> dict[torch.Tensor, str]:
        """The name of each parameter. Horovod's optimizer has the same attribute."""
        return dict(zip(distinct_parameters(self._inner), self._names(), strict=True))

    def _names(self) -> list[str]:
        """Returns the parameter names in the order of ``param_groups``."""
        self._synchronizer.track_parameters()
        names = self._reducer.names_by_parameter
        return [names[parameter] for parameter in distinct_parameters(self._inner)]

    @property
    def _step_supports_amp_scaling(self) -> bool:
        # If True, GradScaler sets grad_scale and found_inf on this object, and always calls step().
        # Local gradients need that after an overflow on one rank. A fused step reads both values
        # on the device, so that the host need not wait.
        self._require_gradients("GradScaler")
        is_reduced = self._strategy.reduces_gradients
        is_scaler = self._reducer.feedback.find_scaler(scales_residuals=is_reduced)
        return not is_reduced or (is_scaler and self._is_fused_on_gpu())

    def _is_fused_on_gpu(self) -> bool:
        is_fused = getattr(self._inner, "_step_supports_amp_scaling", False)
        is_plain = type(self._inner) in VERIFIED and type(self._strategy) is AllReduce
        return is_fused and is_plain and self._reducer.parameters[0].is_cuda

    @never_compile
    def _guard_gradients(self, method: str = "") -> None:
        """Arranges that the caller finds reduced gradients, and communicates only if it must."""
        reducer = self._attributes.get("_reducer")
        if reducer is None or not self._may_reduce():
            return
        if reducer.feedback.find_scaler():
            self._finish_reduction(Place.SCALER)
            record_scaler(self._set_id, reducer.prefix, reducer.feedback.scaler)
        elif method and reducer.pending and not re.search("(^|_)lrs?($|_)|learning_rate", method):
            self._reduce_for_reader()  # the method need not use param_groups
        elif not self._synchronizer.is_guarded and reducer.has_local_gradients():
            self._synchronizer.guard_groups(self._before_iteration)

    def _guard_method(self, name: str, method: Callable[..., Any]) -> Callable[..., Any]:
        """Returns a method that raises if it computes gradients and frees them unreduced."""

        @wraps(method)
        def guarded(*args: Any, **kwargs: Any) -> Any:
            had_passes = self._reducer.has_passes
            result = method(*args, **kwargs)
            if not had_passes:
                self._check_gradients_exist(name)
            return result

        return guarded if self._may_reduce() else method

    @never_compile
    def _check_gradients_exist(self, method: str) -> None:
        reducer = self._reducer
        if reducer.has_passes and all(parameter.grad is None for parameter in reducer.parameters):
            raise self._freed_gradients_error(method, "all gradients")

    def _freed_gradients_error(self, method: str, gradients: str) -> UsageError:
        return UsageError(
            f"{method}(): {gradients} were freed before their reduction. If "
            f"{type(self._inner).__name__} applies them during the backward pass, each rank "
            "trains its own model. Pass an ordinary optimizer and step_in_backward=True to "
            "DistributedOptimizer"
        )

    @never_compile
    def _may_reduce(self) -> bool:
        """Returns whether a read may reduce gradients. A signal handler or a hook may not."""
        is_interrupted = (
            self._synchronizer.is_running or is_in_backward() or self._strategy.is_interrupted()
        )
        return self._is_member and self._strategy.reduces_gradients and not is_interrupted

    @never_compile
    def _before_iteration(self) -> None:
        if self._may_reduce() and self._reducer.has_local_gradients():
            self._reducer.before_access(self._reduce_for_reader)

    @never_compile
    def _reduce_for_reader(self) -> None:
        """Reduces for a read by the script. Stall messages recognize this method by its name."""
        if self._may_reduce() and self._reducer.has_local_gradients():
            self._finish_reduction()

    @never_compile
    def _reduce_before_closure(self) -> None:
        """Reduces the gradients of earlier passes, which optimizers such as SAM read first."""
        if self._is_member:
            self._reducer.before_closure(partial(self._finish_reduction, Place.CLOSURE))

    def _finish_pending(self) -> None:
        if self._reducer.pending and not self._strategy.frees_gradients:
            self._finish_reduction()

    @never_compile
    def _finish_reduction(self, place: Place = Place.READ, *, for_step: bool = False) -> None:
        """Blocks until the gradients are reduced. The first call verifies the parameters.

        With ``for_step``, the step follows at once, so a strategy may reduce them as part of it.
        """
        self._synchronizer.reduce_once(place, for_step)
        while not self._reducer.arrived:
            self._synchronizer.reduce_once(place, for_step)

    def _require_gradients(self, feature: str) -> None:
        if self._strategy.frees_gradients:
            raise UsageError(
                f"{feature} needs all gradients between backward() and step(), but with "
                f"{self._strategy.frees_gradients} they have been used and freed by then. Remove "
                "that option"
            )

    def add_param_group(self, param_group: dict[str, Any], *more: Any, **options: Any) -> Any:
        """Adds a parameter group, named by group and index. Call it on every rank."""
        self._synchronizer.track_parameters()
        before = len(distinct_parameters(self._inner))
        inner: Any = self._inner
        result = inner.add_param_group(param_group, *more, **options)
        names = default_names(self._inner)[before:]
        used_names = set(self._reducer.names)
        names = [f"added.{name}" if name in used_names else name for name in names]
        self._synchronizer.add_parameters(names, distinct_parameters(self._inner)[before:])
        return result

    @never_compile
    @signature_of(torch.optim.Optimizer.zero_grad)
    def zero_grad(self, *args: Any, **kwargs: Any) -> Any:
        """Calls the wrapped optimizer's ``zero_grad`` with the same arguments.

        Raises:
            UsageError: The gradients are being reduced in place, as on GPUs.
        """
        self._reducer.before_zero_grad()
        self._synchronizer.track_parameters()
        result = self._inner.zero_grad(*args, **kwargs)
        self._reducer.after_zero_grad()
        return result

    def synchronize(self) -> None:
        """Blocks until ``.grad`` holds the gradients reduced over all ranks.

        Raises:
            UsageError: The algorithm has no reduced gradients: ``LocalSGD``, ``Gossip``,
                ``ParameterServer`` or ``step_in_backward``. Adasum only warns.
        """
        self._require_gradients("synchronize()")
        if not self._strategy.reduces_gradients:
            self._strategy.on_synchronize()
        self._finish_reduction(Place.SYNCHRONIZE)
        self._reducer.mark_synchronized()

    def skip_synchronize(self) -> AbstractContextManager[None]:
        """Returns a context for a ``step`` after ``synchronize()`` and changes such as clipping."""
        self._require_gradients("skip_synchronize()")
        return self._skip_reduction()

    @contextmanager
    def _skip_reduction(self) -> Iterator[None]:
        self._synchronizer.is_skipped = True
        try:
            yield
        finally:
            self._synchronizer.is_skipped = False

    def no_sync(self) -> AbstractContextManager[None]:
        """Returns a context in which backward passes only accumulate local gradients.

        The next backward pass outside it, or ``step()``, reduces the sum, as in DDP's ``no_sync``.
        """
        return self._reducer.accumulating_only()

    @signature_of(lambda self, closure=None, *more, **options: None)
    def step(self, *args: Any, **kwargs: Any) -> Any:
        """Waits for the reduced gradients and returns the result of the wrapped optimizer's step.

        The wrapped step gets the same arguments. If there is a ``closure``, the gradients are
        reduced and the loss is averaged after each call of it, so that optimizers such as LBFGS
        make the same decisions on all ranks.
        """
        arguments = StepArguments(args, kwargs)
        closure = arguments.closure
        if closure is not None:
            self._require_gradients("step(closure)")
        if (args or kwargs) and (
            self._strategy.frees_gradients or self._strategy.updates_parameters
        ):
            self._reject_arguments(arguments.others())
        step = partial(self._step_wrapped, arguments)
        if not self._strategy.reduces_gradients:
            self._unscale()  # each rank has its own loss scale
            if closure is None or not self._strategy.takes_gradients:
                return self._step_with_strategy(step, closure)
            loss = torch.enable_grad()(closure)()
            self._step_with_strategy(step, None)
            return loss
        if closure is None:
            self._reduce_for_step(for_step=self._strategy.updates_parameters and not is_compiling())
            return self._step_with_strategy(step, None)
        self._reduce_before_closure()
        try:
            if self._strategy.updates_parameters and not self._strategy.calls_closure:
                loss = torch.enable_grad()(self._run_closure)(closure)
                self._step_with_strategy(step, None)
                return loss
            return self._step_with_strategy(step, partial(self._run_closure, closure))
        finally:
            self._reducer.start_next_step()

    def _reject_arguments(self, descriptions: list[str]) -> None:
        if descriptions:
            call = f"step({', '.join(descriptions)})"
            self._require_gradients(call)
            raise UsageError(
                f"{call}: {type(self._strategy).__name__} passes no arguments to the wrapped "
                "optimizer's step. Remove them, or use AllReduce()"
            )

    @never_compile
    def _reduce_for_step(self, *, for_step: bool) -> None:
        already_reduced = self._reducer.phase is Phase.SYNCHRONIZED
        activity.record(self._reducer, is_step=True)
        self._finish_reduction(Place.STEP, for_step=for_step)
        if already_reduced and not self._synchronizer.is_skipped and self._expects_skip_synchronize:
            warn(
                "optimizer.step() called without optimizer.skip_synchronize() context after "
                "optimizer.synchronize(): the gradients are used as they are. To silence this "
                "warning, write 'with optimizer.skip_synchronize(): optimizer.step()'",
            )
        self._reducer.start_next_step()

    def _step_wrapped(self, arguments: StepArguments, closure: Closure | None) -> Any:
        args, options = arguments.with_closure(closure)
        if (overflow := self._attributes.get("found_inf")) is None:
            return self._inner.step(*args, **options)
        if not (self._strategy.reduces_gradients and self._is_fused_on_gpu()):
            return None if overflow.item() else self._inner.step(*args, **options)
        vars(self._inner).update(found_inf=overflow, grad_scale=self._attributes.get("grad_scale"))
        try:
            return self._inner.step(*args, **options)
        finally:
            del self._inner.found_inf, self._inner.grad_scale  # type: ignore[attr-defined]

    def _run_closure(self, closure: Callable[[], Any]) -> Any:
        """Calls the closure, reduces the gradients and returns the averaged loss."""
        loss = closure()
        self._finish_reduction(Place.STEP, for_step=not is_compiling())
        self._reducer.start_next_step()
        if not self._is_member:
            return loss
        return averaged_loss(loss, self._reducer.weight, self.process_set)

    def _step_with_strategy(
        self, step: Callable[[Any], Any], closure: Callable[[], Any] | None
    ) -> Any:
        if not self._is_member:
            return step(closure)
        is_reduced = self._strategy.reduces_gradients
        should_step = self._strategy.before_step() if is_reduced else self._before_local_step()
        try:
            result = self._strategy.run_step(step, closure) if should_step else None
            self._strategy.after_step()
        except BaseException:
            self._strategy.undo_step()
            raise
        if not is_reduced:
            self._synchronizer.check_replicas()
        return result

    def _before_local_step(self) -> bool:
        self._synchronizer.track_parameters()
        self._synchronizer.catch_up()
        try:
            should_step = self._strategy.before_step()
        finally:
            self._finish_reduction()  # waits for the reductions that the strategy started
        self._reducer.start_next_step()
        return should_step

    def set_weight(self, weight: float) -> None:
        """Sets this rank's weight wᵢ in the average Σ wᵢgᵢ / Σ wᵢ, until the next call.

        Call it on every rank. With ``wrap_optimizer``, call it before the first backward pass of a
        step; after the pass that has averaged the gradients, a new weight makes ``step()`` raise
        ``UsageError``. With ``DistributedOptimizer``, call it before the last pass; a later call
        costs the overlap on CPUs, and raises ``UsageError`` on GPUs. If a weight is negative or not
        finite, or all weights are 0, the reduction raises ``UsageError`` on all ranks.

        The weight replaces those of ``wrap_loader``, except that a rank which only repeats a sample
        keeps the weight 0.

        Args:
            weight: The number of samples or tokens behind this rank's gradient; 0 if it has none.
        """
        if self._is_rescaled and self._reducer.has_passes:
            warn(
                "set_weight(): earlier backward passes of this step already count with the rank "
                "weights of wrap_loader. Call set_weight() before the step's first backward pass",
                RuntimeWarning,
            )
        self._is_rescaled = False
        self._strategy.set_weight(0 if self._share and not self._share.size else weight)
        self._script_weight = float(weight)

    def _set_share(self, share: Share | None, rescaled: set[torch.Tensor]) -> None:
        """Gives the following backward passes this rank's share of a wrapped loader's batch.

        ``rescaled`` collects the parameters whose gradients the loader's optimizers have rescaled.
        """
        reducer = self._reducer
        if not reducer.has_passes:
            self._is_rescaled = False
        if share != self._share and self._strategy.reduces_gradients and not reducer.is_suspended:
            self._keep_earlier_passes(share, rescaled)
        self._share = share
        self._apply_weight()

    def _keep_earlier_passes(self, share: Share | None, rescaled: set[torch.Tensor]) -> None:
        parameters = [each for each in self._averaged_parameters() if each not in rescaled]
        if self._reducer.has_passes and self._script_weight is None:
            self._reducer.before_rescaling()
            rescale_gradients(parameters, self._share, share, len(self.process_set.ranks))
            rescaled.update(parameters)
            self._is_rescaled = True
            return
        carried_gradients.release(parameters)
        if share and not share.size and self._reducer.has_local_gradients():
            warn(
                f"wrap_loader: a batch of {share.total} has no sample for rank {runtime.rank()}, "
                "so the next average omits the gradients that this rank has assigned, or has "
                "accumulated after set_weight(). Pass drop_last=True, or call "
                f"optimizer.synchronize() before you take the next batch. {DATA_PARALLEL_REMEDY}",
                RuntimeWarning,
            )

    def _averaged_parameters(self) -> list[torch.Tensor]:
        """Returns the parameters whose gradients this optimizer averages."""
        return self._reducer.parameters

    def _apply_weight(self) -> None:
        size = self._share.size if self._share else None
        weight = size if size == 0 or self._script_weight is None else self._script_weight
        if weight is None:
            self._reducer.set_weight(None)
        else:
            self._strategy.set_weight(weight)

    def flush(self) -> None:
        """Makes the parameters identical on all ranks, if the strategy lets them differ.

        With compression, also averages the error-feedback residuals, so that the ``state_dict`` of
        one rank can resume training on any number of ranks. Collective.
        """
        self._reducer.undo_discarded_reductions()
        self._reducer.feedback.after_use()
        if self._is_member:
            self._finish_pending()
            self._synchronizer.track_parameters()
            self._synchronizer.catch_up()
            self._strategy.flush()
            # With step_in_backward, buckets in flight are still updating their residuals.
            if self.compression not in (None, Compression.none) and not self._reducer.pending:
                self._reducer.feedback.average()

    def fill_in_gradients(self) -> None:
        """Sets ``.grad`` to zeros for parameters that require grad and have no gradient."""
        self._reducer.fill_in()

    def set_backward_passes_per_step(self, passes: int) -> None:
        """Changes ``backward_passes_per_step`` from the next backward pass on."""
        self._reducer.set_passes(checked_passes(passes))
        self._settings = self._settings._replace(passes=passes)

    def state_dict(self, *args: Any, **kwargs: Any) -> dict[str, Any]:
        """Returns the wrapped optimizer's ``state_dict`` with up to two additional keys.

        "hvd" holds the strategy's state, and "hvd_errors" this rank's error-feedback residuals.
        """
        self._synchronizer.track_parameters()
        feedback = self._reducer.feedback
        more = {"hvd": self._strategy.state_dict(), "hvd_errors": feedback.state_dict()}
        more = {name: state for name, state in more.items() if state}
        wrapped = self._inner.state_dict(*args, **kwargs)
        return wrapped | more if more else wrapped

    def load_state_dict(self, state_dict: dict[str, Any], *more: Any, **options: Any) -> Any:
        """Loads the state of the wrapped optimizer, the strategy and the error feedback."""
        self._synchronizer.track_parameters()
        inner: Any = self._inner
        result = inner.load_state_dict(state_dict, *more, **options)
        own = state_dict if isinstance(state_dict, Mapping) else {}  # a class may use any type
        if "hvd" in own:
            self._strategy.load_state_dict(own["hvd"])
        elif self._strategy_has_state():
            self._strategy.begin_anew(self._strategy_spec, self._settings)
        self._reducer.load_residuals(own.get("hvd_errors", {}))
        return result

    def _strategy_has_state(self) -> bool:
        try:
            return bool(self._strategy.state_dict())
        except HoraError:  # an exchange in flight has failed
            return True

    # --- for elastic states ----------------------------------------------------------------------

    def _before_commit(self) -> None:
        """Waits for the gradients that are being reduced."""
        if self._reducer.pending:
            self._require_gradients("commit() before step()")
            self._finish_reduction()

    def _aliasing_state(self) -> AbstractContextManager[None]:
        """Returns a context in which ``state_dict`` need not protect shared state by copying it."""
        return self._strategy.aliasing_state()

    def _rank_local_keys(self) -> frozenset[str]:
        """Returns the keys of the strategy's state that a new rank must not copy."""
        return self._strategy.own

    def _after_broadcast(self) -> None:
        """Fills in the missing gradients, as Horovod's broadcast of the state does."""
        if not self._contract.leaves_unused_none:
            self.fill_in_gradients()

    def _allocate_views(self) -> None:
        """Allocates the gradient views of the present group. Collective if there are any."""
        self._synchronizer.renew_views()
        self._reducer.allocate_views()

    def _discard_step(self) -> None:
        """Forgets the step in progress, except for the gradients. Works after a rank has failed."""
        self._synchronizer.discard_step()
        self._remove_scaler_attributes()

    def _remove_scaler_attributes(self) -> None:
        """GradScaler removes these only if step() returns, and would multiply by a stale scale."""
        for name in ("grad_scale", "found_inf"):
            self._attributes.pop(name, None)

    def _step_state(self) -> dict[str, Any]:
        """Returns the progress within a step, which ``state_dict`` omits."""
        reducer = self._reducer
        own = {
            "passes_per_step": self._settings.passes,
            "share": self._share and list(self._share),
            "has_passes": reducer.has_passes,
            "is_carried": carried_gradients.carries_any(reducer.parameters),
        }
        return reducer.step_state() | self._synchronizer.step_state() | own

    def _load_step_state(self, saved: dict[str, Any]) -> None:
        self.set_backward_passes_per_step(saved["passes_per_step"])
        self._synchronizer.load_step_state(saved)
        self._reducer.load_step_state(saved)
        # Commits of release 0.9 lack these keys.
        self._share = Share(*saved["share"]) if saved.get("share") else None
        if saved.get("has_passes"):
            self._reducer.mark_local()
        parameters = self._averaged_parameters()
        carried_gradients.release(parameters)
        for parameter in parameters if saved.get("is_carried") else ():
            carried_gradients.carry(parameter)

    def _rebuild_for(self, process_set: ProcessSet, group_count: int) -> None:
        """Rebuilds the reducer if the process set has changed or added groups must be removed.

        The optimizer then has only its initial parameter groups, like that of a new rank.
        """
        groups = self._inner.param_groups
        is_global = process_set == global_process_set
        is_same_set = self._set_id == id_of(process_set)
        is_same_set &= self._is_member == (is_global or process_set.included())
        if is_same_set and len(groups) <= max(group_count, self._initial_groups):
            return
        names = self._names()
        del groups[self._initial_groups :]
        settings = self._settings._replace(process_set=process_set)
        count = len(distinct_parameters(self._inner))
        self._reducer.feedback.load_state_dict({})
        others = self._strategy.other_parameters
        self._build(names[:count], settings, self._strategy_spec, self._reducer.close())
        self._strategy.other_parameters = others
        self._reducer.assign_names()

    # --- copies -----------------------------------------------------------------------------------

    def __getstate__(self) -> dict[str, Any]:
        return {
            "optimizer": self._inner,
            "names": self._names(),
            "settings": tuple(self._settings),
            "strategy": self._strategy_spec,
            "learnt": self._strategy.state_dict(),
            "errors": self._reducer.feedback.state_dict(),
        }

    def __setstate__(self, state: dict[str, Any]) -> None:
        # The copy gets new hooks. It takes a sequence number at its first reduction, so that a copy
        # that only one rank makes (for a checkpoint) leaves the counters equal on all ranks.
        self._wrap(state["optimizer"])
        settings = OptimizerSettings(*state["settings"])
        # Pickles of release 0.1 have no strategy; it follows from the operator and the class.
        strategy = state.get("strategy") or self._select_strategy(settings.op)
        # Up to release 0.6, a parameter that a group lists twice has two names and two indices.
        names = list(dict.fromkeys(state["names"]))
        unassigned = {name: index for index, name in enumerate(names)}
        groups = [
            [unassigned.pop(name) for i in group if (name := state["names"][i]) in unassigned]
            for group in settings.groups
        ]
        self._build(names, settings._replace(groups=list(filter(None, groups))), strategy)
        if state.get("learnt"):
            self._strategy.load_state_dict(state["learnt"])
        self._reducer.feedback.load_state_dict(state.get("errors", {}))

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self._inner!r}, {type(self._strategy).__name__})"
