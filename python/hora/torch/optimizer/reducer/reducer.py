"""The gradient hooks of an optimizer and the reductions that they start."""

from __future__ import annotations

import os
import warnings
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Any, ClassVar

import torch
from torch.utils.hooks import RemovableHandle

from hora import _core
from hora.codecs import Codec
from hora.core.ops import ReduceOp
from hora.errors import (
    ErrorReason,
    HoraError,
    MismatchError,
    NotInitializedError,
    PeerFailedError,
    ShutDownError,
    UsageError,
)
from hora.process_sets import spans_hosts
from hora.torch.operations import race_check
from hora.torch.operations.checksums import checksum
from hora.torch.operations.validation import ALLREDUCE, Options
from hora.torch.optimizer.reducer import votes
from hora.torch.optimizer.reducer.access_watch import AccessWatch, is_in_backward
from hora.torch.optimizer.reducer.bucket_views import allocate_gradient_views
from hora.torch.optimizer.reducer.encoding import GradientEncoding
from hora.torch.optimizer.reducer.error_feedback import ErrorFeedback
from hora.torch.optimizer.reducer.parameter_state import (
    GradientGroup,
    ParameterState,
    in_memory_order,
)
from hora.torch.optimizer.reducer.usage_errors import (
    SHARED_CAUSE,
    corrupted_gradient_error,
    extra_backward_error,
    has_later_hook,
    modified_gradient_error,
)
from hora.torch.optimizer.reducer.weighted_average import (
    WeightFactor,
    add_mismatch_hint,
    start_each,
    start_group,
)

_UNUSUAL = votes.IRREGULAR | votes.INVALID | votes.OVERRUN | votes.ACCESSED

# Receives the name and parameter of a ready gradient, on one of autograd's threads.
Listener = Callable[[str, torch.Tensor], None]

# Reduces the dense gradients of these parameters in place. The names are those of the operations.
CustomReduction = Callable[[list[tuple[str, torch.Tensor]]], None]


class GradientReducer:
    """Owns the parameters' gradient hooks and the reductions in flight.

    A gradient is reduced in place after autograd has accumulated it ``passes`` times: immediately
    if the reducer overlaps, otherwise in ``finish``. ``finish`` also submits zeros for missing
    gradients, which another rank may have, and waits for all reductions. Hooks run on autograd's
    threads and other methods on the caller's thread; backward passes of one model must not overlap.
    Destroying the reducer removes the hooks. An inactive reducer has no hooks and reduces nothing.

    The hooks are C++ (``_core.GradientCollector``) and submit plain dense gradients directly.
    Python handles the rest: sparse, compressed, grouped and missing gradients, among others.

    Before each reduction, ``agree`` lets the ranks decide whether it is due and what takes part.

    Overlap between hosts is a default, so a script may expect local gradients after ``backward()``.
    The first step therefore sends copies. If the script accesses the gradients meanwhile, their
    reduction is repeated, and overlap ends.

    A ``listener`` receives every ready gradient and submits groups itself; ``finish`` only waits.
    With a ``custom`` reduction, gradients accumulate without limit until ``finish`` calls it.

    Attributes:
        matches: Returns whether some ``param_groups`` hold exactly these parameters, in order.
        arrived: Whether the last ``agree`` found all ranks at this rank's place, or further.
        prefix: The prefix of the operation names; empty until ``assign_names``.
        overlaps: Whether the hooks submit gradients; None selects the default.
        weight: This rank's weight in averages; None while all ranks count equally.
    """

    _instances: ClassVar[weakref.WeakSet[GradientReducer]] = weakref.WeakSet()

    def __init__(
        self,
        next_prefix: Callable[[], str],
        encoding: GradientEncoding,
        passes: int,
        *,
        active: bool = True,
        overlaps: bool | None = None,
        has_views: bool = False,
        listener: Listener | None = None,
        custom: CustomReduction | None = None,
    ) -> None:
        self._next_prefix = next_prefix
        self.prefix = ""
        self.overlaps = overlaps
        self._encoding, op_options = encoding, encoding.op_options
        self.feedback = ErrorFeedback(encoding.process_set, encoding.sent)
        self._active = active
        self._has_views = has_views and active
        self._listener = None if listener is None else _weak_callback(listener)
        self._custom = None if custom is None else _weak_callback(custom)
        self.is_custom = custom is not None
        self._all_direct = listener is None  # the collector may submit every gradient itself
        self.weight: float | None = None
        self._without_view: list[ParameterState] = []  # gradient views not yet allocated
        self._states: list[ParameterState] = []
        self._factor = WeightFactor(self._states, op_options, self.feedback)
        self._without_hook: list[ParameterState] = []  # frozen or lazy so far
        self._groups: list[GradientGroup] = []
        self._layouts_differ = False  # between the ranks' gradients
        self._overrun = self._corrupted = ""  # had an extra pass: before, and in the last reduction
        self._is_consumed = True  # a step has applied the last reduction
        self._is_suspended = False  # the hooks have been removed in favor of another reducer
        self.arrived = True
        self._vote_options = Options(
            ALLREDUCE, process_set=op_options.process_set, priority=op_options.priority
        )
        self._votes = 0  # of all ranks, for the next finish
        self._included: set[int] = set()  # frozen parameters with a gradient on any rank
        self._sent_early: set[int] = set()  # in flight on any rank; known with votes.IRREGULAR
        self._invalid: list[int] = []  # gradients that the script must not have changed
        self._unsent: list[ParameterState] = []  # ready, and waiting for the ranks' weights
        self._watch: AccessWatch | None = None
        self._reads = AccessWatch()  # see before_access
        self._is_average = op_options.reduce_op == ReduceOp.AVERAGE
        self._is_zeroed = False  # in place, since the last reduction
        self._summed: weakref.ref[torch.Tensor] | None = None  # a result that must not grow
        self._copies = False  # copies of the gradients are sent
        self._copied: dict[int, int] = {}  # the checksum of each such gradient, by index
        self._residuals: dict[str, Any] | None = None  # from before the first copy
        self._on_gradient: Callable[..., None] | None = None
        self._will_watch = False  # at the end of the current backward pass
        # The callbacks are weak, so that a model does not keep its old optimizers alive.
        self._collector = _core.GradientCollector(
            op_options,
            passes,
            _weak_callback(self._on_ready),
            _weak_callback(self._on_overrun),
            _weak_callback(self._on_foreign),
        )
        self._collector.early, self._collector.reduced = listener is not None, True
        self._collector.accumulates_only = self.is_custom
        self._collector.uses_buckets = listener is None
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

    @classmethod
    def all_parameters(cls) -> list[torch.Tensor]:
        """Returns the parameters of all reducers in this process."""
        return [parameter for reducer in cls._instances for parameter in reducer.parameters]

    @property
    def pending(self) -> bool:
        """Whether gradients are ready or in flight and have not been waited for."""
        return self._collector.has_pending

    @property
    def is_reduced(self) -> bool:
        """Whether the gradients are reduced, and no backward pass or step has followed."""
        return self._collector.reduced and not self._is_consumed

    def has_local_gradients(self) -> bool:
        """Returns whether a backward pass or an assigned gradient awaits a reduction.

        Unless gradients are pending, that needs Average, whose result a repetition preserves.
        """
        if self.pending or not self._is_average:
            return self.pending
        return not self._collector.reduced or any(
            (is_other or self._is_zeroed) and self._states[index].parameter.grad is not None
            for index, is_other in self._collector.changes()
        )

    def before_access(self, reduce: Callable[[], None]) -> None:
        """Calls ``reduce`` before the script uses a local gradient, as late as is safe.

        A script that reads only the parameters during an accumulation then does not communicate.
        """
        gradients: list[Any] = [state.parameter.grad for state in self._states]
        if self.pending or self._collector.reduced or any(each is None for each in gradients):
            reduce()
            return
        parameters, reduce = self.parameters, _weak_callback(reduce)

        def reduce_in_place() -> None:
            reduce()
            for parameter, gradient in zip(parameters, gradients, strict=True):
                if parameter.grad is not gradient and parameter.grad is not None:
                    gradient.data = parameter.grad  # the script already holds this tensor

        self._reads.stop()
        self._reads.before_access = reduce_in_place
        self._reads.start(gradients)

    def add(self, name: str, parameter: torch.Tensor, sparse_dim: int = 0) -> None:
        """Adds a parameter under a name that is unique in this reducer.

        ``sparse_dim`` is the sparse dimension count of its gradients; 0 means dense or unknown.
        """
        encoding = self._encoding.for_parameter(name, parameter)
        is_direct = encoding.is_plain and self._listener is None and self.weight is None
        is_direct &= not race_check.ENABLED
        state = ParameterState(len(self._states), name, parameter, sparse_dim, encoding, is_direct)
        self._collector.add(parameter, is_direct and not self._copies)
        self._all_direct &= is_direct
        if self.prefix:
            self._collector.set_key(state.index, self._key(state.name))
        self._states.append(state)
        self._without_hook.append(state)
        if self._has_views and sparse_dim == 0:
            self._without_view.append(state)

    def replace(self, index: int, parameter: torch.Tensor) -> None:
        """Completes the pending reductions, then replaces a parameter and keeps its name."""
        state = self._states[index]
        if self.pending and self._active:
            self._stop_watching()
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
        if self._has_views and state not in self._without_view:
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
        self._disable_direct_path(state for group in added for state in group.states)
        self._groups += added
        return added

    def claim(self) -> None:
        """Suspends the hooks of the reducers that share a parameter, and registers its own.

        The script may have dropped the other optimizer, which a reference cycle keeps alive.
        """
        for other in self._rivals():
            _remove_hooks(other._hooks)
            other._without_hook, other._is_suspended = list(other._states), True
        self._is_suspended = False
        self.register_hooks()

    def register_hooks(self) -> None:
        """Hooks the trainable parameters that have no hook yet, such as newly unfrozen ones."""
        if self._is_suspended or not (self._active and self._without_hook):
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
        if not self.prefix:
            self.prefix = self._next_prefix()
            for state in self._states:
                self._collector.set_key(state.index, self._key(state.name))
            self.feedback.set_prefix(self.prefix)
            self.update_overlap()
            self._collector.remember()

    def update_overlap(self) -> None:
        """Decides whether the hooks submit gradients. Nothing may be in flight."""
        if self._listener is not None or self.is_custom:
            return
        self._collector.early, is_watched = self._choose_overlap()
        if is_watched and self._watch is None:
            self._watch = AccessWatch()
            self._collector.on_gradient = _weak_callback(self._after_accumulation)
            self._send_copies(True)
        elif not is_watched and self._on_gradient is None:
            self._watch = self._collector.on_gradient = None

    def allocate_views(self) -> None:
        """Allocates the missing gradient views, if views are enabled. Collective in that case."""
        # Symmetric memory is CPU memory.
        ready = [s for s in self._without_view if s.can_train and s.parameter.is_cpu]
        self._without_view = [state for state in self._without_view if not state.parameter.is_cuda]
        for state, view in allocate_gradient_views(ready, self._encoding.process_set):
            self._collector.set_view(state.index, view)
            self._without_view.remove(state)

    def set_gradient_callback(self, method: Callable[[torch.Tensor], None]) -> None:
        """Passes each parameter to a weakly held method after its backward pass.

        The method may move the gradient to other memory, but must not change its values.
        """
        self._on_gradient = _weak_callback(method)
        self._collector.on_gradient = _weak_callback(self._after_accumulation)

    def renew_views(self) -> None:
        """Makes ``allocate_views`` replace all views; symmetric memory belongs to one group."""
        missing, view = set(self._without_view), self._collector.view
        self._without_view = [s for s in self._states if s in missing or view(s.index) is not None]

    def discard(self) -> None:
        """Waits for the reductions in flight, ignores their errors and starts a new step."""
        self._reads.stop()
        with suppress(HoraError):
            self._wait()
        self._reset()
        self._overrun = self._corrupted = ""
        self._collector.reduced = self._is_consumed = True

    def zero_grad(self, optimizer: torch.optim.Optimizer, set_to_none: bool) -> None:
        """Clears the gradients, forgets incomplete sums, and takes over shared parameters."""
        if not self._collector.reduced:
            self.discard()
        if self._is_suspended:
            self.claim()
        self.register_hooks()
        optimizer.zero_grad(set_to_none=set_to_none)
        self._is_zeroed, self._summed = self._is_consumed and not set_to_none, None
        if self._is_zeroed:
            self._collector.remember()

    def step_state(self) -> dict[str, Any]:
        """Returns the progress within a step that has no pending gradients, as plain data."""
        collector = self._collector
        done = [collector.passes - collector.passes_left(state.index) for state in self._states]
        return {
            "passes": {state.name: n for state, n in zip(self._states, done, strict=True) if n},
            "sparse": {state.name: state.sparse_dim for state in self._states if state.sparse_dim},
            "is_reduced": self.is_reduced,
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
        self._is_consumed = not saved["is_reduced"]
        self._collector.remember()

    def close(self) -> str:
        """Removes the hooks, and returns the prefix of the operation names for a successor."""
        self.assign_names()
        _remove_hooks(self._hooks)
        self._instances.discard(self)
        return self.prefix

    def set_passes(self, passes: int) -> None:
        """Sets the number of backward passes per reduction, effective immediately."""
        if self.pending:
            raise UsageError("backward_passes_per_step cannot change between backward() and step()")
        self._collector.set_passes(passes)
        self._reset()

    def set_weight(self, weight: float) -> None:
        """Sets ``weight``. An invalid value raises on all ranks during the next average."""
        if not self._is_average:
            raise UsageError("set_weight() requires op=Average")
        if self.pending:
            raise UsageError("set_weight() must be called before the backward pass, not after it")
        before, self.weight = self.weight, float(weight)
        if before is None:
            self._disable_direct_path(self._states)

    @property
    def codec(self) -> Codec | None:
        """The codec of all gradients; None if there is none or it depends on the parameter."""
        return self._encoding.codec

    def set_codec(self, codec: Codec | None) -> None:
        """Sets the codec of all gradients, from the next step on."""
        self._encoding.set_codec(codec)
        if codec is not None:
            self._disable_direct_path(self._states)

    @contextmanager
    def accumulating_only(self) -> Iterator[None]:
        """Returns a context in which backward passes accumulate gradients and submit nothing."""
        collector = self._collector
        before, collector.accumulates_only = collector.accumulates_only, True
        try:
            yield
        finally:
            collector.accumulates_only = before

    def agree(self, place: int, may_submit: bool, *, is_synchronized: bool) -> bool:
        """Returns whether the ranks must reduce. Collective; ``finish`` or ``skip`` must follow.

        Args:
            place: The caller's place, such as ``votes.IN_STEP``.
            may_submit: ``finish`` will follow, so plain gradients may be sent with the vote.
            is_synchronized: The script has declared that the gradients are reduced.
        """
        self._reads.stop()
        if self._is_suspended:
            if any(x.pending or (x._active and not self._is_average) for x in self._rivals()):
                raise UsageError(f"a gradient cannot be reduced: {SHARED_CAUSE}")
            self.claim()
        if not self.prefix:
            self.assign_names()
        collector, frozen = self._collector, self._collector.frozen()
        is_due = not collector.reduced or (self._is_consumed and not is_synchronized)
        own = place | self._inspect(frozen) | (votes.DUE if is_due else self._changes())
        if self._summed is not None and is_due:
            self._check_repeated_sum(self._summed())
        submits = may_submit and is_due and self._all_direct and not self.is_custom
        submits = submits and self._watch is None and not self._without_view
        if submits or (collector.early and self.pending and not self._copies):
            own |= votes.IN_PLACE
        try:
            bits = own.to_bytes(votes.VOTE_BITS // 8, "little")
            vote = _core.Vote(f"{self.prefix}step()", bits, self._vote_options)
            if submits:
                collector.submit()
            self._votes = result = int.from_bytes(vote.wait(), "little")
            if result & votes.IRREGULAR:
                self._agree_on_gradients(frozen)
        except HoraError:
            self.discard()
            raise
        self.arrived = not result & place - 1
        return bool(result & votes.DUE) or self._have_diverged(result)

    def finish(self) -> None:
        """Blocks until all reductions have ended, then raises the first error, if any."""
        if not self._active:
            return
        if self._without_hook or self._without_view or self._watch or not self.prefix:
            self.register_hooks()
            self.assign_names()
            self._stop_watching()
            self.allocate_views()
        result, invalid = self._votes, self._invalid
        is_direct = self._all_direct and not (self._copies or self.is_custom or result & _UNUSUAL)
        if not (is_direct and self._collector.reduce_all()):
            try:
                if result & (votes.ACCESSED | votes.IN_PLACE) == votes.ACCESSED:
                    self._drop_copies()
                if self._custom is None:
                    self._submit_all()
                else:
                    self._custom(self._submit_sparse())
            finally:
                self._wait()
            if result & votes.INVALID:
                raise self._modified_error(invalid[0] if invalid else None)
        other = "a parameter on another rank" if result & votes.OVERRUN else ""
        is_repeated = result & (votes.DUE | votes.KEPT) == votes.KEPT
        self._end_reduction(self._overrun or other or (self._corrupted if is_repeated else ""))

    def has_plain_gradients(self) -> bool:
        """Returns whether ``finish`` would only allreduce dense gradients that are still local.

        Sets missing gradients to zeros.
        """
        if not self._all_direct or self._collector.early or self._votes & _UNUSUAL:
            return False
        return not any(self._gradient_of(s).is_sparse for s in self._states if self._takes_part(s))

    def skip(self) -> None:
        """Ends the reduction like ``finish``, but leaves the gradients local."""
        self.register_hooks()
        self._reset()
        self._end_reduction("")

    def named_parameters(self) -> list[tuple[str, torch.Tensor]]:
        """Returns the parameters that require grad, each with the name of its operation."""
        self.assign_names()
        return [(self._key(s.name), s.parameter) for s in self._states if s.parameter.requires_grad]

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
        weight = self.weight if weight is None else weight
        weight = self._factor.factor(self.prefix, weight, None)
        if exact:
            plain = GradientEncoding(self._encoding.op_options)
            return start_each(tensors, lambda _: plain, weight)
        encodings = {self._key(state.name): state.encoding for state in self._states}
        return start_each(tensors, lambda name: encodings.get(name, self._encoding), weight)

    def completes(self, group: GradientGroup) -> bool:
        """Counts one more ready gradient and returns whether the group is complete."""
        return group.is_complete(self._collector.passes_left)

    def submit_group(self, group: GradientGroup) -> None:
        """Starts the reduction of a group, with zeros for missing gradients."""
        self.assign_names()
        members = list(filter(self._is_missing, group.states))
        if self._listener is None:
            if any(self._collector.is_in_flight(state.index) for state in group.states):
                return
            # If a hook has sent the group on any rank, the other ranks must send the same members.
            sent = [state for state in members if state.index in self._sent_early]
            members = sent or [state for state in members if state.parameter.requires_grad]
        dense = []
        for state in members:
            if state.encoding.is_gathered(self._gradient_of(state)):
                self._submit(state)  # sparse rows are gathered separately
            else:
                dense.append(state)
        if dense:
            self._submit(*dense, group=group)

    def end_group(self, group: GradientGroup) -> list[torch.Tensor]:
        """Blocks until a group is reduced and returns the parameters that took part."""
        indices = [s.index for s in group.states if self._collector.is_in_flight(s.index)]
        self._raise_first(self._complete(indices))
        return [self._states[index].parameter for index in indices]

    def fill_in(self) -> None:
        """Sets missing gradients to zeros, as ``finish`` would."""
        for state in self._states if self._active else ():
            if state.parameter.grad is None and state.can_train:
                self._gradient_of(state)
        if self._is_consumed and not self.pending:
            self._collector.remember()

    def start_next_step(self) -> None:
        """Marks the gradients as applied, so that the next step reduces again."""
        self._is_consumed, self._summed = True, None

    def check_overrun(self) -> None:
        """Raises ``UsageError`` if an extra backward pass has corrupted a gradient."""
        if self._corrupted:
            raise corrupted_gradient_error(self._corrupted, self._collector.passes)

    def _rivals(self) -> list[GradientReducer]:
        """Returns the other reducers that have one of these parameters."""
        ids = set(map(id, self.parameters))
        others = (other for other in self._instances if other is not self)
        return [other for other in others if not ids.isdisjoint(map(id, other.parameters))]

    def _choose_overlap(self) -> tuple[bool, bool]:
        """Returns whether the hooks submit gradients, and whether the network is the only reason.

        A background thread then reduces them. On one host whose cores are all busy, that thread
        would compete with the backward pass, so submitting all gradients in step() is cheaper.
        """
        if self.overlaps is not None or not _core.is_initialized():
            return bool(self.overlaps), False
        if any(state.parameter.is_cuda for state in self._states):
            return True, False  # the backward pass leaves the CPU cores idle
        if spans_hosts(self._encoding.op_options.process_set):
            return True, True
        threads = _core.ranks_sharing_cores() * torch.get_num_threads()
        return len(os.sched_getaffinity(0)) > threads, False

    def _inspect(self, frozen: list[int]) -> int:
        """Returns this rank's vote on its unreduced gradients."""
        was_accessed = self._watch and (self._stop_watching() or self._has_hidden_access())
        modified = [] if self._overrun else self._collector.modified()  # the hook has raised
        if not (modified or frozen or was_accessed or self._overrun or self._groups):
            return 0
        self._invalid = [index for index in modified if self._is_owned(self._states[index])]
        vote = votes.INVALID * bool(self._invalid) | votes.OVERRUN * bool(self._overrun)
        if self._watch is not None and (was_accessed or modified) and not self._invalid:
            self.overlaps = False
            vote |= votes.ACCESSED * self._copies
        if modified and not self._invalid:
            warnings.warn(
                "DistributedOptimizer: gradients were changed after backward() and before their "
                "reduction. To clip them as one process would, call optimizer.synchronize() first",
                RuntimeWarning,
                stacklevel=1,
            )
        is_sent = self._collector.is_in_flight
        is_irregular = any(self._states[i].parameter.grad is not None or is_sent(i) for i in frozen)
        for group in self._groups:
            is_irregular |= len({is_sent(s.index) for s in group.states if s.can_train}) > 1
        return vote | votes.IRREGULAR * is_irregular

    def _has_hidden_access(self) -> bool:
        """Returns whether a hook or an alias, which the watch misses, uses a copied gradient."""
        return any(
            has_later_hook(self._states[index].parameter, self._hooks.get(index))
            or checksum(self._gradient_of(self._states[index])) != copied
            for index, copied in self._copied.items()
            if self._states[index].parameter.grad is not None
        )

    def _is_owned(self, state: ParameterState) -> bool:
        """Returns whether the script must leave a gradient unchanged."""
        if self._collector.is_in_flight(state.index) and not self._copies:
            return True
        gradient = state.parameter.grad
        is_ready = not self._collector.passes_left(state.index)
        return is_ready and state.is_direct and (gradient is None or _core.can_read(gradient))

    def _check_repeated_sum(self, summed: torch.Tensor | None) -> None:
        if summed is not None and any(summed is state.parameter.grad for state in self._states):
            warnings.warn(
                "DistributedOptimizer: a backward pass was added to gradients that were already "
                "reduced, so they are reduced twice, which only op=Average tolerates. Accumulate "
                "inside optimizer.no_sync(), and call synchronize() after the last pass",
                RuntimeWarning,
                stacklevel=1,
            )

    def _changes(self) -> int:
        """Returns this rank's vote on reduced gradients, which the script may have changed."""
        changes = dict(self._collector.changes())
        total = 0
        for state in self._states:
            gradient = state.parameter.grad
            # A write through .data leaves the version unchanged, so every CPU gradient is read.
            # Reading a GPU's gradients would make the host wait, for example after every clipping.
            if gradient is not None and (gradient.is_cpu or changes.get(state.index)):
                total += checksum(gradient.coalesce().values() if gradient.is_sparse else gradient)
        is_kept = not all(changes.get(state.index) for state in self._states if state.can_train)
        vote = (votes.CHANGED if changes else votes.UNCHANGED) | votes.KEPT * is_kept
        return vote | votes.vote_for(total)

    def _have_diverged(self, result: int) -> bool:
        """Returns whether the script has changed the reduced gradients in different ways."""
        is_partial = result & votes.CHANGED and result & votes.UNCHANGED
        if not (is_partial or votes.checksums_differ(result)):
            self._included, self._sent_early = set(), set()
            self._collector.remember()
            return False
        if is_partial or (result & votes.KEPT and not self._is_average):
            raise UsageError(
                "the script has changed the reduced gradients in different ways on the ranks. Call "
                "optimizer.synchronize() on all ranks, also on those without data, and then make "
                "the same changes on all of them"
            )
        return True

    def _agree_on_gradients(self, frozen: list[int]) -> None:
        """Finds the frozen parameters with a gradient, and the gradients in flight, on any rank."""
        order = [state.index for state in sorted(self._states, key=lambda state: state.name)]
        with_gradient = {i for i in frozen if self._states[i].parameter.grad is not None}
        own = bytes((i in with_gradient) + 2 * self._collector.is_in_flight(i) for i in order)
        result = _core.Vote(self._key("gradients()"), own, self._vote_options).wait()
        self._included = {i for i, bits in zip(order, result, strict=True) if bits}
        self._sent_early = {i for i, bits in zip(order, result, strict=True) if bits & 2}

    def _end_reduction(self, corrupted: str) -> None:
        self._corrupted, self._overrun, self._votes = corrupted, "", 0
        self._collector.reduced, self._is_consumed, self._is_zeroed = True, False, False
        self._collector.remember()
        if not self._is_average:
            gradients = (state.parameter.grad for state in self._states)
            self._summed = next((weakref.ref(x) for x in gradients if x is not None), None)
        if self._copies:
            self._send_copies(False)
        if self._watch is not None and self.overlaps is False:
            self._collector.early = False

    def _send_copies(self, copies: bool) -> None:
        self._copies, self._residuals = copies, None
        for state in self._states:
            self._collector.set_direct(state.index, state.is_direct and not copies)
        if self._watch is not None:
            self._watch.tracks_data = not copies

    def _drop_copies(self) -> None:
        """Completes the reduction of copies that some ranks have started, and undoes it."""
        if not self._copies:
            self._send_copies(True)
        self._submit_all()
        for _, _, (handle, restore, _) in self._collector.reclaim():
            handle.wait()
            if restore is not None:
                restore()
        self._collector.forget()
        self._factor.end_step()
        self.feedback.load_state_dict(self._residuals or {})
        self._sent_early = set()

    def _after_accumulation(self, index: int) -> None:
        if self._on_gradient is not None:
            self._on_gradient(self._states[index].parameter)
        is_due = self._watch is not None and self._collector.early and not self._will_watch
        if is_due and is_in_backward():  # load_step_state also calls the hooks
            self._will_watch = True
            torch.autograd.Variable._execution_engine.queue_callback(self._start_watching)

    def _start_watching(self) -> None:
        self._will_watch = False
        if self._watch is not None and self.pending:
            passes_left = self._collector.passes_left
            self._watch.start(s.parameter.grad for s in self._states if not passes_left(s.index))

    def _stop_watching(self) -> bool:
        """Returns whether the script has accessed a gradient since the backward pass."""
        self._will_watch = False
        was_accessed = self._watch is not None and self._watch.stop()
        if was_accessed and not self._copies:
            warnings.warn(
                "DistributedOptimizer: gradients were accessed during their reduction, so their "
                "values were undefined. Call optimizer.synchronize() first, or pass overlap=False",
                RuntimeWarning,
                stacklevel=1,
            )
        return was_accessed

    def _disable_direct_path(self, states: Iterable[ParameterState]) -> None:
        """Routes these gradients through Python from now on."""
        for state in states:
            self._all_direct = state.is_direct = False
            self._collector.set_direct(state.index, False)

    def _key(self, name: str) -> str:
        """Returns the operation name of a parameter's gradient, or of another operation."""
        return f"{self.prefix}{name}"

    def _gradient_of(self, state: ParameterState) -> torch.Tensor:
        return state.gradient_to_reduce(self._collector.view(state.index))

    def _takes_part(self, state: ParameterState) -> bool:
        parameter = state.parameter
        return (
            parameter.requires_grad or parameter.grad is not None or state.index in self._included
        )

    def _is_missing(self, state: ParameterState) -> bool:
        """Returns whether this step still has to start the parameter's reduction."""
        return self._takes_part(state) and not self._collector.is_in_flight(state.index)

    def _on_overrun(self, index: int) -> None:
        self._overrun = f"'{self._states[index].name}'"
        raise extra_backward_error(self._states[index].name, self._collector.passes)

    def _on_ready(self, index: int) -> None:
        state = self._states[index]
        try:
            if self._listener is not None:
                return self._listener(state.name, state.parameter)
            if state.group is None or self.completes(state.group):
                self._unsent.append(state)
            while self._factor.has_step_factor(self.prefix, self.weight) and self._unsent:
                state = self._unsent.pop(0)
                self.submit_group(state.group) if state.group else self._submit(state)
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
                dense.append((self._key(state.name), state.parameter))
        return dense

    def _submit(self, *states: ParameterState, group: GradientGroup | None = None) -> None:
        """Starts one operation: for a single gradient, or for the dense gradients of a group."""
        self.assign_names()
        if self._copies and self._residuals is None:
            self._residuals = self.feedback.state_dict()
        gradients = [self._gradient_of(state) for state in states]
        # Gradients of stacked parameters share a version counter, which .data does not.
        sent = [g.clone() if self._copies else g if g.is_sparse else g.data for g in gradients]
        if self._copies:
            self._copied.update(zip((s.index for s in states), map(checksum, sent), strict=True))
        key, encodings = self._key((group or states[0]).name), [s.encoding for s in states]
        try:
            factor = self._factor.step_factor(self.prefix, self.weight)
            if not self._copies and all(map(self._keeps_layout, states)):
                sent = list(map(in_memory_order, sent))
            handle, restores = start_group(key, sent, encodings, factor)
        except (PeerFailedError, ShutDownError, NotInitializedError):
            self._reset()  # the process group and all its operations have failed
            raise
        for state, gradient, restore, each in zip(states, gradients, restores, sent, strict=True):
            copy = each if self._copies else None
            self._collector.expect(state.index, gradient, (handle, restore, copy))

    def _wait(self) -> None:
        self._stop_watching()
        self._collector.wait()
        errors = {i: error or self._modified_error(i) for i, error in self._collector.failures()}
        self._collector.mark_changed()
        errors |= self._complete(None)
        self._reset()
        # If the ranks' memory layouts differ, so do the shapes, and all ranks get this error.
        failed = (self._states[i] for i in errors if errors[i].reason is ErrorReason.SHAPE_MISMATCH)
        if repeated := list(filter(self._keeps_layout, failed)):
            self._layouts_differ = True
            self.combine((self._key(state.name), self._gradient_of(state)) for state in repeated)
        self._raise_first({i: errors[i] for i in errors if self._states[i] not in repeated})

    def _keeps_layout(self, state: ParameterState) -> bool:
        """Returns whether a gradient is sent in its memory order, which saves a GPU two copies."""
        # A listener waits for one group at a time, so its ranks could not repeat them all.
        is_plain = state.encoding.is_plain and self.weight is None and self._listener is None
        return state.parameter.is_cuda and is_plain and not self._layouts_differ

    def _complete(self, indices: Sequence[int] | None) -> dict[int, HoraError]:
        """Completes the reductions that Python started, decodes them and returns the errors."""
        errors = {}
        for index, is_unmodified, (handle, restore, copy) in self._collector.reclaim(indices):
            try:
                handle.wait()
                if not is_unmodified:
                    raise self._modified_error(index)
                if restore is not None and (restored := restore()).is_sparse:
                    self._states[index].parameter.grad = restored  # dense results are in place
                elif copy is not None:
                    self._gradient_of(self._states[index]).copy_(copy)
            except HoraError as error:
                errors[index] = error
        return errors

    def _modified_error(self, index: int | None) -> UsageError:
        if index is None:
            return modified_gradient_error("a parameter on another rank", None, None)
        state = self._states[index]
        return modified_gradient_error(f"'{state.name}'", state.parameter, self._hooks.get(index))

    def _raise_first(self, errors: dict[int, HoraError]) -> None:
        for index, error in errors.items():
            state = self._states[index]
            if isinstance(error, UsageError) and self._overrun:
                continue  # the hook has already raised an error for the extra backward pass
            if isinstance(error, MismatchError):
                members = state.group.states if state.group else [state]
                raise add_mismatch_hint(error, [member.encoding for member in members])
            raise error

    def _reset(self) -> None:
        self._collector.forget()
        self._factor.end_step()
        self._included, self._sent_early, self._copied, self._votes = set(), set(), {}, 0
        self._invalid = []
        self._start_over()

    def _start_over(self) -> None:
        """Discards the gradients that are not in flight, so that they can be recomputed."""
        self._collector.reset_unsubmitted()
        self._unsent.clear()
        for group in self._groups:
            group.reset()


def _weak_callback(method: Callable[..., None]) -> Callable[..., None]:
    """Wraps a bound method weakly. The wrapper does nothing once the object is destroyed."""
    reference = weakref.WeakMethod(method)

    def call(*args: Any) -> None:
        if (bound := reference()) is not None:
            bound(*args)

    return call


def _remove_hooks(hooks: dict[int, RemovableHandle]) -> None:
    while hooks:
        hooks.popitem()[1].remove()
