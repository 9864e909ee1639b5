"""The gradient hooks of an optimizer and the reductions that they start."""

from __future__ import annotations

import os
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Any, ClassVar

import torch
from torch.nn.parameter import is_lazy
from torch.utils.hooks import RemovableHandle

from hora import _core
from hora.codecs import Codec
from hora.core.ops import ReduceOp
from hora.errors import (
    HoraError,
    MismatchError,
    NotInitializedError,
    PeerFailedError,
    ShutDownError,
    UsageError,
)
from hora.process_sets import ProcessSet
from hora.torch.operations import race_check
from hora.torch.operations.submission import Options
from hora.torch.optimizer.reducer.bucket_views import allocate_gradient_views
from hora.torch.optimizer.reducer.encoding import GradientEncoding, Restore
from hora.torch.optimizer.reducer.error_feedback import ErrorFeedback
from hora.torch.optimizer.reducer.groups import gpu_buckets
from hora.torch.optimizer.reducer.memory_order import MemoryOrderReduction, may_be_channels_last
from hora.torch.optimizer.reducer.parameter_state import (
    GradientGroup,
    ParameterState,
    with_own_version_counter,
)
from hora.torch.optimizer.reducer.usage_errors import (
    corrupted_gradient_error,
    extra_backward_error,
    modified_gradient_error,
)
from hora.torch.optimizer.reducer.weighted_average import (
    add_mismatch_hint,
    mean_weight,
    start_each,
    start_group,
    start_one,
)

# Receives the name and parameter of a ready gradient, on one of autograd's threads.
Listener = Callable[[str, torch.Tensor], None]

# Reduces the dense gradients of these parameters in place. The names are those of the operations.
CustomReduction = Callable[[list[tuple[str, torch.Tensor]]], None]


class GradientReducer:
    """Owns the parameters' gradient hooks and the reductions in flight.

    A gradient is reduced in place after autograd has accumulated it ``passes`` times: immediately
    if ``SendPolicy`` overlaps, otherwise in ``finish``. ``finish`` also submits zeros for missing
    gradients, which another rank may have, and waits for all reductions. Hooks run on autograd's
    threads and other methods on the caller's thread; backward passes of one model must not overlap.
    Destroying the reducer removes the hooks. An inactive reducer has no hooks and reduces nothing.

    The hooks are C++ (``_core.GradientCollector``) and submit plain dense gradients directly.
    Python handles the rest: sparse, compressed, grouped and missing gradients, among others.

    A ``listener`` receives every ready gradient and submits groups itself; ``finish`` only waits.
    With a ``custom`` reduction, gradients accumulate without limit until ``finish`` calls it.

    Attributes:
        matches: Returns whether some ``param_groups`` hold exactly these parameters, in order.
        weight: This rank's weight in averages; None while all ranks count equally.
    """

    _instances: ClassVar[weakref.WeakSet[GradientReducer]] = weakref.WeakSet()

    def __init__(
        self,
        next_prefix: Callable[[], str],
        op_options: Options,
        encoding: GradientEncoding,
        feedback: ErrorFeedback,
        passes: int,
        *,
        active: bool = True,
        overlaps: bool | None = None,
        views_set: ProcessSet | None = None,
        listener: Listener | None = None,
        custom: CustomReduction | None = None,
    ) -> None:
        self._next_prefix = next_prefix
        self._prefix = ""
        self._is_named = False  # the prefix is assigned, and the collector has the keys
        self._encoding = encoding
        self.feedback = feedback
        self._active = active
        self._views_set = views_set if active else None  # the ranks that allocate gradient views
        self._listener = None if listener is None else _weak_callback(listener)
        self._custom = None if custom is None else _weak_callback(custom)
        self.is_custom = custom is not None
        self._all_direct = listener is None  # the collector may submit every gradient itself
        self.weight: float | None = None
        self._without_view: list[ParameterState] = []  # gradient views not yet allocated
        self._with_view: list[ParameterState] = []
        self._states: list[ParameterState] = []
        self._send_policy = SendPolicy(self._states, op_options, feedback, overlaps)
        self._without_hook: list[ParameterState] = []  # frozen or lazy so far
        self._groups: list[GradientGroup] = []
        self._layouts_differ = False  # between the ranks' gradients
        self._overrun: set[str] = set()  # names of gradients that got an extra backward pass
        self._stale_overrun: set[str] = set()  # the subset left over from an earlier step
        # The callbacks are weak, so that a model does not keep its old optimizers alive.
        self._collector = _core.GradientCollector(
            op_options.reduce_op,
            op_options.prescale,
            op_options.postscale,
            op_options.process_set,
            passes,
            _weak_callback(self._on_ready),
            _weak_callback(self._on_overrun),
            _weak_callback(self._on_foreign),
        )
        self._collector.early = listener is not None
        self._collector.accumulates_only = self.is_custom
        self.matches = self._collector.holds
        self._hooks: dict[int, RemovableHandle] = {}  # by parameter index
        weakref.finalize(self, _remove_hooks, self._hooks).atexit = False
        self._instances.add(self)

    @property
    def parameters(self) -> list[torch.Tensor]:
        """The parameters, in the order in which they were added."""
        return [state.parameter for state in self._states]

    @property
    def names(self) -> list[str]:
        """The parameters' names, in the same order."""
        return [state.name for state in self._states]

    @property
    def names_by_parameter(self) -> dict[torch.Tensor, str]:
        """The name of each parameter."""
        return {state.parameter: state.name for state in self._states}

    @property
    def prefix(self) -> str:
        """The prefix of the operation names; empty until ``assign_names``."""
        return self._prefix

    @classmethod
    def all_parameters(cls) -> list[torch.Tensor]:
        """Returns the parameters of all reducers in this process."""
        return [parameter for reducer in cls._instances for parameter in reducer.parameters]

    @property
    def is_shared(self) -> bool:
        """Whether a parameter also belongs to another active reducer."""
        ids = set(map(id, self.parameters))
        others = (other for other in self._instances if other is not self and other._active)
        return any(id(parameter) in ids for other in others for parameter in other.parameters)

    @property
    def pending(self) -> bool:
        """Whether gradients are ready or in flight and have not been waited for."""
        return self._collector.has_pending

    @property
    def is_reduced(self) -> bool:
        """Whether the gradients are reduced and no new gradient has arrived since."""
        return self._collector.reduced

    def add(self, name: str, parameter: torch.Tensor, sparse_dim: int = 0) -> None:
        """Adds a parameter under a name that is unique in this reducer.

        ``sparse_dim`` is the sparse dimension count of its gradients; 0 means dense or unknown.
        """
        encoding = self._encoding.for_parameter(name, parameter)
        state = ParameterState(len(self._states), name, parameter, sparse_dim, encoding)
        is_direct = encoding.is_plain and self._listener is None and self.weight is None
        is_direct &= not race_check.ENABLED
        self._collector.add(parameter, is_direct)
        self._all_direct &= is_direct
        if self._is_named:
            self._collector.set_key(state.index, self._key(state))
        self._states.append(state)
        self._without_hook.append(state)
        if self._views_set is not None and sparse_dim == 0:
            self._without_view.append(state)

    def replace(self, index: int, parameter: torch.Tensor) -> None:
        """Completes the pending reductions, then replaces a parameter and keeps its name."""
        state = self._states[index]
        if self.pending and self._active:
            self._submit_all()
            for group in self._groups:  # including those that a listener has not submitted yet
                self.submit_group(group)
                self.end_group(group)
            self._collector.wait()
            self._complete([index])
        if index in self._hooks:
            self._hooks.pop(index).remove()
            self._without_hook.append(state)
        self.feedback.clear(state.group.name if state.group else state.name)
        state.encoding = self._encoding.for_parameter(state.name, parameter)
        state.parameter = parameter
        self._collector.exchange(index, parameter)
        if self._views_set is not None and state not in self._without_view:
            self._without_view.append(state)

    def group(self, groups: Iterable[Sequence[int]]) -> list[GradientGroup]:
        """Declares groups of parameter indices that are each reduced as one operation.

        A group whose parameters use different codecs is split. Returns the resulting groups.
        """
        added: list[GradientGroup] = []
        for indices in groups:
            by_codec: dict[Codec | None, list[ParameterState]] = {}
            for state in (self._states[index] for index in indices):
                by_codec.setdefault(state.encoding.codec, []).append(state)
            added += map(GradientGroup, by_codec.values())
        for group in added:
            self._all_direct = False
            for state in group.states:
                self._collector.set_direct(state.index, False)
        self._groups += added
        return added

    def group_gpu_parameters(self) -> None:
        """Groups the CUDA parameters into buckets, unless they have groups or a strategy's own."""
        if not (self._groups or self._listener or self.is_custom):
            self.group(gpu_buckets(self._states))

    def register_hooks(self) -> None:
        """Hooks the trainable parameters that have no hook yet, such as newly unfrozen ones."""
        if not (self._active and self._without_hook):
            return
        candidates, self._without_hook = self._without_hook, []
        for state in candidates:
            if not state.can_train:
                self._without_hook.append(state)
                continue
            register = state.parameter.register_post_accumulate_grad_hook
            hook = self._collector.hook(state.index)
            self._hooks[state.index] = register(hook)  # type: ignore[no-untyped-call]

    def assign_names(self) -> None:
        """Assigns the prefix of the operation names, which otherwise happens at first use."""
        if not self._is_named:
            self._prefix = self._next_prefix()
            for state in self._states:
                self._collector.set_key(state.index, self._key(state))
            self._is_named = True
            self.feedback.set_prefix(self._prefix)
            self._update_overlap()

    def allocate_views(self) -> None:
        """Allocates the missing gradient views, if views are enabled. Collective in that case."""
        # Symmetric memory is CPU memory.
        ready = [s for s in self._without_view if s.can_train and s.parameter.is_cpu]
        self._without_view = [state for state in self._without_view if not state.parameter.is_cuda]
        if self._views_set is None or not ready:
            return
        for state, view in allocate_gradient_views(ready, self._views_set):
            self._collector.set_view(state.index, view)
            self._without_view.remove(state)
            self._with_view.append(state)

    def set_gradient_callback(self, method: Callable[[torch.Tensor], None]) -> None:
        """Passes each parameter to a weakly held method after its backward pass.

        The method may move the gradient to other memory, but must not change its values.
        """
        callback, states = _weak_callback(method), self._states
        self._collector.on_gradient = lambda index: callback(states[index].parameter)

    def renew_views(self) -> None:
        """Makes ``allocate_views`` replace all views; symmetric memory belongs to one group."""
        states = {state.index: state for state in self._with_view + self._without_view}
        self._with_view, self._without_view = [], [states[index] for index in sorted(states)]

    def discard(self) -> None:
        """Waits for the reductions in flight, ignores their errors and starts a new step."""
        with suppress(HoraError):
            self._wait()
        self._overrun.clear()
        self._reset()
        self.start_next_step()

    def step_state(self) -> dict[str, Any]:
        """Returns the progress within a step that has no pending gradients, as plain data."""
        collector = self._collector
        done = [collector.passes - collector.passes_left(state.index) for state in self._states]
        return {
            "passes": {state.name: n for state, n in zip(self._states, done, strict=True) if n},
            "sparse": {state.name: state.sparse_dim for state in self._states if state.sparse_dim},
            "is_reduced": collector.reduced,
            "weight": self.weight,
        }

    def load_step_state(self, saved: Mapping[str, Any]) -> None:
        """Loads a ``step_state`` after ``discard``, once the parameters have their gradients."""
        self.register_hooks()
        if saved["weight"] is not None:
            self.set_weight(saved["weight"])
        self.weight = saved["weight"]
        for state in self._states:
            state.sparse_dim = saved["sparse"].get(state.name, state.sparse_dim)
            for _ in range(saved["passes"].get(state.name, 0)):
                self._collector.hook(state.index)(state.parameter)
        self._collector.reduced = saved["is_reduced"]

    def close(self) -> str:
        """Removes the hooks, and returns the prefix of the operation names for a successor."""
        self.assign_names()
        _remove_hooks(self._hooks)
        self._instances.discard(self)
        return self._prefix

    def set_passes(self, passes: int) -> None:
        """Sets the number of backward passes per reduction, effective immediately."""
        if self.pending:
            raise UsageError("backward_passes_per_step cannot change between backward() and step()")
        self._collector.set_passes(passes)
        self._reset()

    def set_weight(self, weight: float) -> None:
        """Sets ``weight``. An invalid value raises on all ranks during the next average."""
        if self._encoding.options_for("", []).reduce_op != ReduceOp.AVERAGE:
            raise UsageError("set_weight() requires op=Average")
        if self.pending:
            raise UsageError("set_weight() must be called before the backward pass, not after it")
        before, self.weight = self.weight, float(weight)
        if before is None:
            self._disable_direct_path()

    @property
    def codec(self) -> Codec | None:
        """The codec of all gradients; None if there is none or it depends on the parameter."""
        return self._encoding.codec

    def set_codec(self, codec: Codec | None) -> None:
        """Sets the codec of all gradients, from the next step on."""
        self._encoding.set_codec(codec)
        if codec is not None:
            self._disable_direct_path()

    @contextmanager
    def accumulating_only(self) -> Iterator[None]:
        """Returns a context in which backward passes accumulate gradients and submit nothing."""
        collector = self._collector
        before, collector.accumulates_only = collector.accumulates_only, True
        try:
            yield
        finally:
            collector.accumulates_only = before

    def finish(self) -> None:
        """Blocks until all reductions have ended, then raises the first error, if any."""
        collector = self._collector
        if collector.reduced or not self._active:
            return
        self.register_hooks()
        self.assign_names()
        if self._without_view:
            self.allocate_views()
        is_direct = self._all_direct and not (self._overrun or self.is_custom)
        if is_direct and collector.reduce_all():
            return
        try:
            if self._custom is None:
                self._submit_all()
            else:
                self._custom(self._submit_sparse())
            if self._stale_overrun:
                self._overrun -= self._stale_overrun
        finally:
            self._wait()
        collector.reduced = True

    def has_plain_gradients(self) -> bool:
        """Returns whether ``finish`` would only allreduce dense gradients that are still local.

        Sets missing gradients to zeros.
        """
        collector = self._collector
        if not self._all_direct or collector.early or self._overrun or collector.has_modified():
            return False
        return not any(
            state.gradient_to_reduce(collector.view(state.index)).is_sparse
            for state in self._states
            if state.parameter.requires_grad
        )

    def skip(self) -> None:
        """Ends the reduction like ``finish``, but leaves the gradients local."""
        self.register_hooks()
        self._reset()
        self._collector.reduced = True

    def disable_overlap(self) -> None:
        """Keeps the hooks from submitting gradients. Call it before ``assign_names``."""
        self._send_policy.overlaps = False

    def named_parameters(self) -> list[tuple[str, torch.Tensor]]:
        """Returns the parameters that require grad, each with the name of its operation."""
        self.assign_names()
        return [(self._key(s), s.parameter) for s in self._states if s.parameter.requires_grad]

    def combine(
        self, tensors: Iterable[tuple[str, torch.Tensor]], weight: float | None = None
    ) -> None:
        """Reduces named tensors in place with the options of the gradients. Blocks.

        Each reduction starts before the next tensor is taken from the iterable. ``weight``
        overrides ``self.weight``.
        """
        self.start_combining(tensors, weight)()

    def start_combining(
        self, tensors: Iterable[tuple[str, torch.Tensor]], weight: float | None = None,
        exact: bool = False,
    ) -> Callable[[], None]:  # fmt: skip
        """Starts ``combine`` and returns a function that waits. ``exact`` disables compression."""
        self.assign_names()
        weight = self._send_policy.factor(self._prefix, self.weight if weight is None else weight)
        if exact:
            plain = GradientEncoding(self._send_policy.op_options)
            return start_each(tensors, lambda _: plain, weight)
        encodings = {self._key(state): state.encoding for state in self._states}
        return start_each(tensors, lambda name: encodings.get(name, self._encoding), weight)

    def completes(self, group: GradientGroup) -> bool:
        """Counts one more ready gradient and returns whether the group is complete."""
        return group.is_complete(self._collector.passes_left)

    def submit_group(self, group: GradientGroup) -> None:
        """Starts the reduction of a group, with zeros for missing gradients."""
        self.assign_names()
        dense = []
        for state in group.states:
            if not self._is_missing(state):
                continue
            gradient = state.gradient_to_reduce(self._collector.view(state.index))
            if state.encoding.is_gathered(gradient):
                self._submit(state)  # sparse rows are gathered separately
            else:
                dense.append((state, gradient))
        if not dense:
            return
        gradients = [with_own_version_counter(gradient) for _, gradient in dense]
        try:
            key = f"{self._prefix}{group.name}"
            encodings = [state.encoding for state, _ in dense]
            factor = self._send_policy.step_factor(self._prefix, self.weight)
            handle, restores = self._start_group(key, gradients, encodings, factor)
        except (PeerFailedError, ShutDownError, NotInitializedError):
            self._reset()
            raise
        for (state, gradient), restore in zip(dense, restores, strict=True):
            self._collector.expect(state.index, gradient, (handle, restore))

    def _start_group(
        self,
        key: str,
        gradients: list[torch.Tensor],
        encodings: list[GradientEncoding],
        factor: float | None,
    ) -> tuple[Any, Sequence[Restore | None]]:
        # A listener waits for one group at a time, so its ranks could not repeat them all.
        is_plain = factor is None and self._listener is None and all(e.is_plain for e in encodings)
        if not (is_plain and may_be_channels_last(gradients)):
            return start_group(key, gradients, encodings, factor)
        options = encodings[0].options_for(key, gradients)
        reduction = MemoryOrderReduction(key, gradients, options, row_major=self._layouts_differ)
        return reduction, [None] * len(gradients)

    def end_group(self, group: GradientGroup) -> list[torch.Tensor]:
        """Blocks until a group is reduced and returns the parameters that took part."""
        indices = [s.index for s in group.states if self._collector.is_in_flight(s.index)]
        errors = self._complete(indices)
        if errors:
            raise errors[0]
        return [self._states[index].parameter for index in indices]

    def fill_in(self) -> None:
        """Sets missing gradients to zeros, as ``finish`` would."""
        for state in self._states if self._active else ():
            missing = state.parameter.grad is None and self._is_missing(state)
            if missing and not is_lazy(state.parameter):
                state.gradient_to_reduce(self._collector.view(state.index))

    def start_next_step(self) -> None:
        """Marks the gradients as consumed, so that the next ``finish`` reduces again."""
        self._collector.reduced = False

    def check_overrun(self) -> None:
        """Raises ``UsageError`` if an extra backward pass has corrupted a gradient."""
        if self._overrun:
            raise corrupted_gradient_error(min(self._overrun), self._collector.passes)

    def _disable_direct_path(self) -> None:
        """Routes all gradients through Python from now on."""
        self._all_direct = False
        for state in self._states:
            self._collector.set_direct(state.index, False)
        self._update_overlap()

    def _update_overlap(self) -> None:
        if self._is_named and self._listener is None:
            self._collector.early = self._send_policy.should_overlap(self.weight)

    def _key(self, state: ParameterState) -> str:
        """Returns the operation name of a parameter's gradient."""
        return f"{self._prefix}{state.name}"

    def _is_missing(self, state: ParameterState) -> bool:
        """Returns whether this step still has to start the parameter's reduction."""
        return state.parameter.requires_grad and not self._collector.is_in_flight(state.index)

    def _on_overrun(self, index: int) -> None:
        state = self._states[index]
        self._overrun.add(state.name)
        self._stale_overrun.discard(state.name)
        raise extra_backward_error(state.name, self._collector.passes, self.is_shared)

    def _on_ready(self, index: int) -> None:
        state = self._states[index]
        try:
            if self._listener is not None:
                self._listener(state.name, state.parameter)
            elif state.group is None:
                self._submit(state)
            elif self.completes(state.group):
                self.submit_group(state.group)
        except HoraError:
            self._start_over()
            raise

    def _on_foreign(self, index: int) -> None:
        if (view := self._collector.view(index)) is not None:
            self._states[index].move_into(view)

    def _submit_all(self) -> None:
        if self._listener is not None or self._collector.submit() == len(self._states):
            return
        for group in self._groups:
            self.submit_group(group)
        for state in filter(self._is_missing, self._states):
            self._submit(state)

    def _submit_sparse(self) -> list[tuple[str, torch.Tensor]]:
        """Submits the sparse gradients and returns the other trainable parameters by key."""
        dense = []
        for state in filter(self._is_missing, self._states):
            if state.gradient_to_reduce(None).is_sparse:
                self._submit(state)
            else:
                dense.append((self._key(state), state.parameter))
        return dense

    def _submit(self, state: ParameterState) -> None:
        self.assign_names()
        try:
            gradient = state.gradient_to_reduce(self._collector.view(state.index))
            factor = self._send_policy.step_factor(self._prefix, self.weight)
            alias = with_own_version_counter(gradient)
            reduction = start_one(self._key(state), alias, state.encoding, factor)
        except (PeerFailedError, ShutDownError, NotInitializedError):
            self._reset()  # the process group and all its operations have failed
            raise
        self._collector.expect(state.index, gradient, reduction)

    def _wait(self) -> None:
        self._collector.wait()
        errors = []
        for index, error in self._collector.failures():
            errors += self._errors_to_report(index, error or self._modified_error(index))
        self._collector.mark_changed()
        errors += self._complete(None)
        self._reset()
        if errors:
            raise errors[0]

    def _complete(self, indices: Sequence[int] | None) -> list[HoraError]:
        """Completes the reductions that Python started, decodes them and returns the errors."""
        errors = []
        reductions = self._collector.reclaim(indices)
        for _, _, (handle, _) in reductions:
            if isinstance(handle, MemoryOrderReduction):
                self._layouts_differ |= handle.repeat_if_layouts_differ()
        for index, is_unmodified, (handle, restore) in reductions:
            try:
                handle.wait()
                if not is_unmodified:
                    raise self._modified_error(index)
                if restore is not None and (restored := restore()).is_sparse:
                    self._states[index].parameter.grad = restored  # dense results are in place
            except HoraError as error:
                errors += self._errors_to_report(index, error)
        return errors

    def _modified_error(self, index: int) -> UsageError:
        state, hook = self._states[index], self._hooks.get(index)
        return modified_gradient_error(state.name, state.parameter, hook, self.is_shared)

    def _errors_to_report(self, index: int, error: HoraError) -> list[HoraError]:
        state = self._states[index]
        # The hook has already raised an error for an extra backward pass.
        is_reported = isinstance(error, UsageError) and state.name in self._overrun
        if isinstance(error, MismatchError):
            members = state.group.states if state.group else [state]
            error = add_mismatch_hint(error, [member.encoding for member in members])
        return [] if is_reported else [error]

    def _reset(self) -> None:
        self._collector.forget()
        self._send_policy.end_step()
        self._stale_overrun = set(self._overrun)
        for group in self._groups:
            group.reset()

    def _start_over(self) -> None:
        """Discards the gradients that are not in flight, so that they can be recomputed."""
        self._collector.reset_unsubmitted()
        for group in self._groups:
            group.reset()


class SendPolicy:
    """Decides when a reducer submits its gradients and how it scales them. Not thread-safe."""

    def __init__(
        self,
        states: Sequence[ParameterState],
        op_options: Options,
        feedback: ErrorFeedback,
        overlaps: bool | None,
    ) -> None:
        self._states = states  # shared with the reducer, which may append
        self.op_options = op_options
        self._feedback = feedback
        self.overlaps = overlaps
        self._step_factor: list[float | None] = []

    def should_overlap(self, weight: float | None) -> bool:
        """Returns whether the hooks submit gradients during the backward pass.

        A background thread then reduces them. On one host whose cores are all busy, that thread
        would compete with the backward pass, so submitting all gradients in step() is cheaper.
        """
        if weight is not None and self._needs_normalization():
            return False  # a hook must not wait for the other ranks' weights
        if self.overlaps is not None or not _core.is_initialized():
            return bool(self.overlaps)
        if any(state.parameter.is_cuda for state in self._states):
            return True  # the backward pass leaves the CPU cores idle
        topology, members = _core.topology(), _core.process_sets().get(self.op_options.process_set)
        first = topology.rank - topology.local_rank  # the ranks of a host are consecutive
        if not all(first <= rank < first + topology.local_size for rank in members or ()):
            return True
        ranks = _core.ranks_sharing_cores()
        return len(os.sched_getaffinity(0)) > ranks * torch.get_num_threads()

    def factor(self, prefix: str, weight: float | None) -> float | None:
        """Returns the multiplier for this weight, or None if unweighted. May wait for peers."""
        if not self._needs_normalization():
            return weight
        mean = 1.0 if weight is None else mean_weight(prefix, weight, self.op_options)
        self._feedback.rescale(mean)
        return None if weight is None else weight / mean

    def step_factor(self, prefix: str, weight: float | None) -> float | None:
        """Returns ``factor``, computed once until ``end_step``."""
        self._step_factor = self._step_factor or [self.factor(prefix, weight)]
        return self._step_factor[0]

    def end_step(self) -> None:
        """Drops the cached factor: the next step may have another weight or loss scale."""
        self._step_factor = []

    def _needs_normalization(self) -> bool:
        return any(s.encoding.is_lossy or s.parameter.dtype == torch.half for s in self._states)


def _weak_callback(method: Callable[..., None]) -> Callable[..., None]:
    """Wraps a bound method weakly. The wrapper does nothing once the object is destroyed."""
    reference = weakref.WeakMethod(method)

    def call(*args: Any) -> None:
        if (bound := reference()) is not None:
            bound(*args)

    return call


def _remove_hooks(hooks: Mapping[int, RemovableHandle]) -> None:
    for hook in hooks.values():
        hook.remove()
