"""The reduction of an optimizer's gradients. ``docs/concepts/reducer.md`` explains it."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

import torch
from torch.cuda import OutOfMemoryError

from hora._core import Overlap
from hora.codecs import Codec
from hora.errors import HoraError, NotInitializedError, PeerFailedError, ShutDownError, UsageError
from hora.torch.operations import race_check
from hora.torch.optimizer.reducer import carried_gradients
from hora.torch.optimizer.reducer.access_watch import AccessWatch
from hora.torch.optimizer.reducer.bucket_agreement import BucketAgreement
from hora.torch.optimizer.reducer.buckets import DEFAULT_BUCKET_CAP_MB
from hora.torch.optimizer.reducer.contract import Contract
from hora.torch.optimizer.reducer.encoding import GradientEncoding
from hora.torch.optimizer.reducer.error_feedback import ErrorFeedback
from hora.torch.optimizer.reducer.gradient_memory import are_all_cleared
from hora.torch.optimizer.reducer.join_handler import JoinHandler
from hora.torch.optimizer.reducer.kept_results import KeptResults
from hora.torch.optimizer.reducer.overlap import OverlapPolicy
from hora.torch.optimizer.reducer.parameter_state import GradientGroup
from hora.torch.optimizer.reducer.phase import (
    IDLE_PHASES,
    LOCAL_PHASES,
    REDUCED_PHASES,
    Event,
    Phase,
    StepPhase,
)
from hora.torch.optimizer.reducer.reductions import Reductions
from hora.torch.optimizer.reducer.sparse_layouts import agree_on_layouts
from hora.torch.optimizer.reducer.step_guard import StepGuard
from hora.torch.optimizer.reducer.tracked_parameters import (
    HookSettings,
    TrackedParameters,
    weak_callback,
)
from hora.torch.optimizer.reducer.usage_errors import (
    discarded_result_error,
    diverged_gradients_error,
    further_pass_error,
    in_flight_error,
    modified_bucket_error,
    modified_gradient_error,
)
from hora.torch.optimizer.reducer.usage_warnings import UsageWarnings
from hora.torch.optimizer.reducer.voter import Voter
from hora.torch.optimizer.reducer.votes import (
    WHOLE_STEP,
    Decision,
    ParameterVote,
    Place,
    Vote,
    decide,
)

# Receives the name and parameter of a ready gradient, on one of autograd's threads.
Listener = Callable[[str, torch.Tensor], None]

# Reduces the dense gradients of these parameters in place. The names are those of the operations.
CustomReduction = Callable[[list[tuple[str, torch.Tensor]]], None]

_BEFORE_FIRST_VOTE = Vote(may_send_copies=True, is_due=True)
_GROUP_FAILURES = (PeerFailedError, ShutDownError, NotInitializedError)
_OTHER_RANK = "a parameter on another rank"


class GradientReducer:
    """Reduces the gradients of one optimizer, and tracks the phase of its step.

    A gradient is ready after autograd has accumulated it ``passes`` times, and its hook may then
    start its reduction. Any later change, such as a further pass, makes a copy in flight stale, and
    is rejected for a reduction in place.

    In ``agree``, the ranks vote on what to reduce. ``finish`` starts the
    remaining reductions, and delivers all results. Hooks run on autograd's threads, one at a time,
    and other methods on the caller's thread; backward passes of one model must not overlap.
    Destroying the reducer removes the hooks. An inactive reducer has no hooks and reduces nothing.

    A ``listener`` receives every ready gradient and submits groups itself; ``finish`` only waits.
    With a ``custom`` reduction, gradients accumulate without limit until ``finish`` calls it.

    With ``on_unknown_pass``, the owner counts whole backward passes. A hook calls that function
    unless it runs between ``open_pass`` and ``close_pass``.

    Attributes:
        matches: Returns whether some ``param_groups`` hold exactly these parameters, in order.
        hook_lock: Held by each hook. Other code that runs during a backward pass must take it.
        number: Identifies the optimizer in its process set; -1 until ``assign_names``.
        arrived: Whether the last ``agree`` found all ranks at this rank's place, or further.
        feedback: The residuals of the codec.
        shortage: Whether this rank lacks the memory for the reduction.
    """

    def __init__(
        self,
        next_number: Callable[[], int],
        encoding: GradientEncoding,
        contract: Contract,
        *,
        passes: int,
        active: bool = True,
        overlaps: bool | None = None,
        has_views: bool = False,
        bucket_cap_mb: float = DEFAULT_BUCKET_CAP_MB,
        listener: Listener | None = None,
        custom: CustomReduction | None = None,
        on_unknown_pass: Callable[[], None] | None = None,
    ) -> None:
        self._next_number = next_number
        self.number = -1
        self._contract = contract
        self._encoding = encoding
        self._listener = None if listener is None else weak_callback(listener)
        self._custom = None if custom is None else weak_callback(custom)
        self._step = StepPhase()
        self._overlap = OverlapPolicy(
            overlaps,
            encoding,
            has_views=has_views,
            has_listener=self._has_listener,
            owns_gradients=contract.owns_gradients,
        )
        settings = HookSettings(
            is_active=active,
            passes=passes,
            counts_passes=not self.is_custom,
            bucket_bytes=bucket_cap_mb * 2**20 if self._is_plain else None,
            has_views=has_views and active,
            on_first_pass=weak_callback(self._on_first_pass),
            on_first_ready=weak_callback(self._on_first_ready),
            on_ready=weak_callback(self._on_ready),
            on_further_pass=weak_callback(self._on_further_pass),
            on_suspend=weak_callback(self._on_suspend),
            on_unknown_pass=None if on_unknown_pass is None else weak_callback(on_unknown_pass),
        )
        self._tracked = TrackedParameters(encoding, self._step, self._overlap, settings, contract)
        self.matches = self._tracked.records.holds
        self.hook_lock = self._tracked.collector.lock
        self.feedback = ErrorFeedback(
            encoding.process_set, encoding.sent, is_revocable=contract.may_undo_reductions
        )
        # A listener waits for one group at a time, so its ranks could not agree on the layouts.
        self._reductions = Reductions(
            self._tracked, encoding, self.feedback, keeps_layouts=not self._has_listener
        )
        self.shortage = self._reductions.shortage
        self._results = KeptResults(self._tracked, self._step)
        self._buckets = BucketAgreement(self._tracked, self._reductions, encoding.process_set)
        parts = self._tracked, self._reductions, self._overlap, self._results, self._buckets
        self._voter = Voter(*parts, op_options=encoding.op_options)
        self._joins = JoinHandler(
            encoding.op_options.process_set, self._buckets, self._voter, self._reductions
        )
        self._vote = _BEFORE_FIRST_VOTE  # the last combined vote
        self.arrived = True
        self._warnings = UsageWarnings(self._tracked, encoding.is_average)
        self._reads = AccessWatch()
        self._step_guard: StepGuard | None = None

    # --- parameters ------------------------------------------------------------------------------

    @property
    def parameters(self) -> list[torch.Tensor]:
        """The parameters, in the order in which they were added."""
        return self._tracked.parameters.copy()

    @property
    def names(self) -> list[str]:
        """The parameters' names, in the same order."""
        return self._tracked.names.copy()

    @property
    def names_by_parameter(self) -> dict[torch.Tensor, str]:
        """The name of each parameter."""
        return {state.parameter: state.name for state in self._tracked.states}

    @property
    def prefix(self) -> str:
        """The prefix of the operation names; empty until ``assign_names``."""
        return self._tracked.prefix

    @staticmethod
    def all_parameters() -> list[torch.Tensor]:
        """Returns the parameters of all reducers in this process."""
        return [state.parameter for each in TrackedParameters.instances for state in each.states]

    @staticmethod
    def hooked_parameters(set_id: int | None = None) -> set[int]:
        """Returns the ``id`` of each parameter of the reducers that are not suspended.

        With ``set_id``, only the reducers of that process set count.
        """
        active = (
            each.ids
            for each in TrackedParameters.instances
            if not each.is_suspended and set_id in (None, each.set_id)
        )
        return set().union(*active)

    @property
    def set_id(self) -> int:
        """The process set over which the gradients are reduced."""
        return self._tracked.set_id

    def named_parameters(self) -> list[tuple[str, torch.Tensor]]:
        """Returns the parameters that require grad, each with the name of its operation."""
        self.assign_names()
        trainable = (state for state in self._tracked.states if state.parameter.requires_grad)
        return [(self._tracked.key(state.name), state.parameter) for state in trainable]

    def add(self, name: str, parameter: torch.Tensor, sparse_dim: int = 0) -> None:
        """Adds a parameter under a name that is unique in this reducer.

        ``sparse_dim`` is the sparse dimension count of its gradients; 0 means dense or unknown.
        """
        may_be_direct = self._is_plain and not race_check.ENABLED
        self._tracked.add(name, parameter, sparse_dim, may_be_direct)

    def replace(self, index: int, parameter: torch.Tensor) -> None:
        """Replaces a parameter and keeps its name.

        A copy of the old gradient becomes stale. A reduction in place must complete first.
        """
        state = self._tracked.states[index]
        if self.pending and self._overlap.is_in_place(state):
            self.assign_names()
            if self._has_listener:
                for group in self._tracked.groups:
                    self.submit_group(group)
                    self.end_group(group)
            else:
                self._reductions.start_like_hook(state)
            self._reductions.discard([state])
        group_or_state = state if state.group is None or state.group.is_bucket else state.group
        self.feedback.clear(group_or_state.name)
        self._tracked.replace(state, parameter)

    def group(self, groups: Iterable[Sequence[int]]) -> list[GradientGroup]:
        """Declares groups of parameter indices that are each reduced as one operation.

        A group whose parameters use different codecs is split. Returns the resulting groups.
        """
        return self._tracked.group(groups)

    def claim(self) -> None:
        """Suspends the hooks of the reducers that share a parameter, and registers its own."""
        self._tracked.claim()

    def register_hooks(self) -> None:
        """Hooks the trainable parameters that have no hook yet, such as newly unfrozen ones."""
        self._tracked.register_hooks()

    def assign_names(self) -> None:
        """Assigns the prefix of the operation names, which otherwise happens at first use."""
        if not self._tracked.prefix:
            self.number = self._next_number()
            self._tracked.set_prefix(f"DistributedOptimizer.{self.number}.")
            self.feedback.set_prefix(self.prefix)
            self.update_overlap()
            self._tracked.records.remember()

    def allocate_views(self) -> None:
        """Allocates the missing gradient views, if views are enabled. Collective in that case."""
        self._tracked.allocate_views()

    def renew_views(self) -> None:
        """Makes ``allocate_views`` replace all views; symmetric memory belongs to one group."""
        self._tracked.renew_views()

    def close(self) -> int:
        """Removes the hooks, and returns ``number`` for a successor."""
        self.assign_names()
        self.release()
        return self.number

    def release(self) -> None:
        """Removes the hooks. Unlike ``close``, it takes no number from the ranks' sequence."""
        self._reductions.discard_copies()  # a successor may reuse their names
        self.feedback.store.separate(self.names)
        self._tracked.close()
        carried_gradients.release(self._tracked.parameters)
        if self._step_guard is not None:
            self._step_guard.close()

    # --- settings --------------------------------------------------------------------------------

    @property
    def is_custom(self) -> bool:
        """Whether a custom reduction replaces the allreduce of dense gradients."""
        return self._custom is not None

    @property
    def _has_listener(self) -> bool:
        """Whether a strategy receives the ready gradients, and submits them itself."""
        return self._listener is not None

    @property
    def _is_plain(self) -> bool:
        """Whether this class starts all reductions."""
        return not (self._has_listener or self.is_custom)

    @property
    def overlaps(self) -> bool | None:
        """Whether the hooks send gradients after ``update_overlap``; None selects the default."""
        return self._overlap.requested

    @overlaps.setter
    def overlaps(self, requested: bool | None) -> None:
        self._overlap.requested = requested

    def update_overlap(self) -> None:
        """Decides whether the hooks send gradients. All ranks call it between the same votes."""
        if self._is_plain:
            self._overlap.update(self._tracked.states)
            self._tracked.update_routes(self._tracked.states)
            self._vote = _BEFORE_FIRST_VOTE

    @property
    def weight(self) -> float | None:
        """This rank's weight in averages; None while all ranks count equally."""
        return self._reductions.weight

    @weight.setter
    def weight(self, weight: float | None) -> None:
        self._tracked.set_weight(weight)
        self._reductions.weight = weight

    def set_weight(self, weight: float | None) -> None:
        """Sets ``weight``. An invalid value raises on all ranks during the next average."""
        if not self._encoding.is_average:
            raise UsageError("set_weight() requires op=Average")
        weight = None if weight is None else float(weight)
        if weight != self.weight:
            self._reject_change_in_flight("set_weight()")
            self._reductions.abandon()
        self.weight = weight

    @property
    def multiplier(self) -> float | None:
        """The factor of ``.grad``: ``weight``, or 1 on a rank that carries earlier gradients."""
        return self._reductions.multiplier

    def before_rescaling(self) -> None:
        """Lets the caller multiply each local gradient in place."""
        self._reject_change_in_flight("set_weight()")
        self._reads.stop()
        self._reductions.abandon()
        self._tracked.separate_gradients()
        if self.weight == 0:  # the zeros will not mean that the script has discarded a result
            self._results.forget()

    @property
    def codec(self) -> Codec | None:
        """The codec of all gradients; None if there is none or it depends on the parameter."""
        return self._encoding.codec

    def set_codec(self, codec: Codec | None) -> None:
        """Sets the codec of all gradients, from the next step on."""
        self._encoding.set_codec(codec)
        if codec is not None:
            self._tracked.disable_direct_path(self._tracked.states)

    def set_passes(self, passes: int) -> None:
        """Sets the number of backward passes per reduction, effective immediately."""
        self._reject_change_in_flight("set_backward_passes_per_step()")
        self._tracked.settings.passes = passes
        self._tracked.configure()
        self._abandon_passes()

    def guard_step(self, optimizer: torch.optim.Optimizer) -> StepGuard:
        """Makes the wrapped optimizer reject the steps of a loop that never reduces."""
        self._step_guard = StepGuard(optimizer, self._step, self._contract.call)
        return self._step_guard

    def set_gradient_callback(self, method: Callable[[torch.Tensor], None]) -> None:
        """Passes each parameter to a weakly held method after its backward pass.

        The method may move the gradient to other memory, but must not change its values.
        """
        callback = weak_callback(method)
        states = self._tracked.states
        self._tracked.settings.on_gradient = lambda index: callback(states[index].parameter)
        self._tracked.configure()

    @contextmanager
    def accumulating_only(self) -> Iterator[None]:
        """Returns a context in which backward passes accumulate gradients and submit nothing."""
        settings = self._tracked.settings
        before, settings.counts_passes = settings.counts_passes, False
        was_in_no_sync, self._tracked.is_in_no_sync = self._tracked.is_in_no_sync, True
        self._tracked.configure()
        try:
            yield
        finally:
            settings.counts_passes = before
            self._tracked.is_in_no_sync = was_in_no_sync
            self._tracked.configure()

    # --- the phase -------------------------------------------------------------------------------

    @property
    def phase(self) -> Phase:
        """What this rank's gradients hold."""
        return self._step.phase

    @property
    def pending(self) -> bool:
        """Whether gradients are ready or in flight and have not been waited for."""
        return self._step.phase is Phase.READY

    @property
    def has_passes(self) -> bool:
        """Whether a backward pass has followed the last reduction, even if it left no gradient."""
        return self._step.phase in LOCAL_PHASES

    @property
    def is_pending_in_place(self) -> bool:
        """Whether pending gradients belong to their reductions, and must not change."""
        return self.pending and self._tracked.has_in_place_hook

    @property
    def is_reduced(self) -> bool:
        """Whether the gradients are reduced, and no backward pass or step has followed."""
        return self._step.phase in REDUCED_PHASES

    def has_local_gradients(self) -> bool:
        """Returns whether a backward pass or an assigned gradient awaits a reduction.

        Unless gradients are pending, that needs Average, whose result a repetition preserves.
        """
        if self.pending or not self._encoding.is_average:
            return self.pending
        phase = self._step.phase
        return phase is Phase.ACCUMULATING or bool(
            self._tracked.records.assigned(includes_modified=phase is Phase.ZEROED)
        )

    def before_access(self, reduce: Callable[[], None]) -> None:
        """Calls ``reduce`` before the script uses a local gradient, as late as is safe.

        A script that reads only the parameters during an accumulation then does not communicate.
        """
        parameters = self.parameters
        gradients: list[Any] = [parameter.grad for parameter in parameters]
        if self._step.phase is not Phase.ACCUMULATING or any(each is None for each in gradients):
            reduce()
            return
        reduce = weak_callback(reduce)

        def reduce_in_place() -> None:
            reduce()
            for parameter, gradient in zip(parameters, gradients, strict=True):
                if parameter.grad is not gradient and parameter.grad is not None:
                    gradient.data = parameter.grad  # the script already holds this tensor

        self._reads.start(gradients, reduce_in_place)

    def mark_synchronized(self) -> None:
        """Records that the script has called ``synchronize()``."""
        self._step.advance(Event.SYNCHRONIZE)

    def start_next_step(self) -> None:
        """Marks the gradients as applied, so that the next step reduces again."""
        self._step.advance(Event.STEP)
        self.feedback.after_use()
        self._results.forget()
        self._warnings.forget_result()

    def after_zero_grad(self) -> None:
        """Records that the optimizer has cleared the gradients."""
        self.feedback.after_discard()
        carried_gradients.release(self._tracked.parameters)
        self._results.on_zero_grad()
        self._step.advance(Event.ZERO_GRAD)
        self._warnings.forget_result()
        if self._step.phase is Phase.ZEROED:
            self._tracked.records.remember()

    def load_residuals(self, state: dict[str, Any]) -> None:
        """Loads the state of ``feedback``, which makes the copies in flight stale."""
        self._reductions.abandon()
        self.feedback.after_use()
        self.feedback.load_state_dict(state)

    def _reject_change_in_flight(self, call: str) -> None:
        if self.is_pending_in_place:
            raise in_flight_error(call, has_listener=self._has_listener)

    def fill_in(self) -> None:
        """Sets missing gradients to zeros, as ``finish`` would."""
        for state in self._tracked.states if self._tracked.settings.is_active else ():
            if state.parameter.grad is None and state.can_train:
                state.gradient_to_reduce()
        if self._step.phase in IDLE_PHASES:
            self._tracked.records.remember()

    def step_state(self) -> dict[str, Any]:
        """Returns the progress within a step that has no pending gradients, as plain data."""
        states = self._tracked.states
        passes_left = self._tracked.collector.passes_left
        done = {s.name: self._tracked.settings.passes - passes_left(s.index) for s in states}
        return {
            "passes": {name: passes for name, passes in done.items() if passes},
            "sparse": {state.name: state.sparse_dim for state in states if state.sparse_dim},
            "is_reduced": self.is_reduced,
            "synchronized": self._step.phase is Phase.SYNCHRONIZED,
            "weight": self.weight,
        }

    def load_step_state(self, saved: Mapping[str, Any]) -> None:
        """Loads a ``step_state`` after ``discard``, once the parameters have their gradients."""
        self._tracked.register_hooks()
        self.weight = saved["weight"]
        for state in self._tracked.states:
            state.sparse_dim = saved["sparse"].get(state.name, state.sparse_dim)
            for _ in range(saved["passes"].get(state.name, 0)):
                self._tracked.collector.hook(state.index)(state.parameter)
        if saved["is_reduced"]:
            self._step.advance(Event.REDUCTION)
        if saved["synchronized"]:
            self._step.advance(Event.SYNCHRONIZE)
        self._tracked.records.remember()

    # --- the reduction ---------------------------------------------------------------------------

    def propose(self, place: Place, *, is_synchronized: bool) -> Vote:
        """Returns this rank's vote. It does not communicate, and the caller may drop the vote."""
        self._reads.stop()
        if self._step.is_due(is_synchronized):
            return self._vote_on_local_gradients(place)
        return self._voter.on_reduced_gradients(place, reads_all=False)

    def send_with_vote(self, own: Vote, may_submit: bool) -> None:
        """Submits what the hooks have held back or, if it ``may_submit``, all plain gradients."""
        tracked = self._tracked
        # A reduction in place cannot be repeated, so it must not include another rank's copy.
        is_safe = tracked.are_direct and not (tracked.without_view or self._vote.may_send_copies)
        tracked.sender.send_held()
        if own.is_due and may_submit and is_safe:
            tracked.sender.send_remaining()

    def agree(
        self, place: Place, may_submit: bool, *, is_synchronized: bool, combined: Vote | None = None
    ) -> bool:
        """Returns whether the ranks must reduce. Collective; ``finish`` or ``skip`` then follows.

        Args:
            place: The call in which this rank votes.
            may_submit: ``finish`` will follow, so plain gradients may be sent with the vote.
            is_synchronized: The script has declared that the gradients are reduced.
            combined: The result, if the caller has just exchanged what ``propose`` has returned.
        """
        self._reads.stop()
        if self._tracked.is_suspended:
            self._tracked.claim_gradients()
        self.assign_names()
        try:
            if combined is None:
                own = self.propose(place, is_synchronized=is_synchronized)
                combined = self._voter.exchange(own, partial(self.send_with_vote, own, may_submit))
            self._vote = combined
            decision, disputed = self._decide(place, is_due=self._step.is_due(is_synchronized))
        except HoraError:
            self.discard()
            self._reductions.discard_copies()  # they have failed with the vote
            raise
        self.arrived = self._vote.place == place
        if decision is Decision.SKIP:
            self._track_new_results()
            self._tracked.records.remember()
            return False
        if decision is Decision.RAISE_DIVERGED:
            raise diverged_gradients_error()
        if decision is Decision.RAISE_INVALID or disputed:
            error = self._discarded_error(min(disputed)) if disputed else self._invalid_error()
            self.shortage.is_suspected = self._vote.is_invalid
            self._complete()
            self._fail()
            raise error
        return True

    def before_closure(self, reduce: Callable[[], None]) -> None:
        """Calls ``reduce`` on all ranks if any of them has local gradients. Collective.

        A rank without any would otherwise run its closure, and offer that gradient instead.
        """
        self.assign_names()
        is_local = self.has_local_gradients()
        is_any_local = self._voter.start_before_closure(is_local)
        if is_local:
            reduce()  # at once, because another rank may be waiting in a read
        if is_any_local() and not is_local:
            reduce()

    def finish(self) -> None:
        """Blocks until all reductions have ended, then raises the first error, if any."""
        if self._tracked.settings.is_active:
            self._complete()
            self._reductions.clear_unused()
            self._end_reduction()

    def has_plain_gradients(self) -> bool:
        """Returns whether ``finish`` would only allreduce dense gradients that are still local.

        Sets missing gradients to zeros.
        """
        vote = self._vote
        states = self._tracked.states
        if vote.is_irregular or not self._tracked.are_direct:
            return False
        if self._reductions.is_any_sent(states):
            return False
        taking_part = filter(self._reductions.takes_part, states)
        return not any(state.gradient_to_reduce().is_sparse for state in taking_part)

    def skip(self) -> None:
        """Ends a reduction that the strategy performs itself, instead of ``finish``."""
        self._end_reduction()

    def _track_new_results(self) -> None:
        self._results.forget()
        if self._vote.place < Place.STEP:  # otherwise all ranks apply them at once
            self._results.sample()

    def _decide(self, place: Place, *, is_due: bool) -> tuple[Decision, frozenset[int]]:
        """Acts on the combined vote, and prepares the reduction, if there is one.

        Also returns the reduced gradients that some ranks have kept and others have discarded.
        """
        is_average = self._encoding.is_average
        self._voter.keeps_invalid = False
        decision = decide(self._vote, is_average)
        is_stale = self._vote.is_stale  # a rank in join() takes part only in the first vote
        if decision is Decision.COMPARE_ALL:
            own = self._voter.on_reduced_gradients(place, reads_all=True)
            self._vote = self._voter.exchange(own)
            decision = decide(self._vote, is_average)
        if decision in (Decision.SKIP, Decision.RAISE_DIVERGED):
            if is_stale:
                self._vote_on_parameters()
                self._reductions.reset()  # no reduction follows that would use this vote
            return decision, frozenset()
        if not is_due:
            self._tracked.separate_gradients()
        disputed: frozenset[int] = frozenset()
        if is_stale or self._vote.is_irregular or self._vote.may_be_disputed:
            combined = self._vote_on_parameters()
            disputed = combined.kept & combined.discarded
        if decision is Decision.REDUCE and self._vote.is_due:
            self._overlap.count_success()
        return decision, disputed

    def _vote_on_local_gradients(self, place: Place) -> Vote:
        tracked = self._tracked
        tracked.sender.flush()
        own = self._voter.on_local_gradients(place)
        # At the end of a backward pass, only autograd and hooks can have changed a gradient.
        if not (own.is_invalid or (self._contract.owns_gradients and place is Place.READ)):
            self._warnings.before_reduction()
        # If a round drops this vote, the next one must ignore what hora does to the gradients.
        self._voter.keeps_invalid = self._contract.owns_gradients
        if self.shortage.has_failed_pass and own.needs_buckets:
            self.shortage.check_fusion_buffer(tracked.states, tracked.settings.bucket_bytes or 0)
        try:
            tracked.separate_gradients()
        except OutOfMemoryError as error:
            self.shortage.record(error)
        if self.shortage.cause:  # no operation may be left for a placeholder
            own = own._replace(is_invalid=True)
        return own

    def _vote_on_parameters(self) -> ParameterVote:
        """Finds the frozen parameters that take part, and discards the stale reductions."""
        states = self._tracked.states
        combined = self._voter.exchange_parameters()
        self._reductions.apply_vote(combined, self._overlap.is_in_place)
        agree_on_layouts(self._tracked, combined, self._encoding.process_set)
        repeated = combined.stale - {WHOLE_STEP}
        if repeated and self._overlap.count_repetition(states[min(repeated)].name):
            self._tracked.update_routes(states)
        return combined

    def _complete(self) -> None:
        """Starts the remaining reductions, and delivers all results."""
        self.assign_names()
        self._tracked.allocate_views()
        if self._tracked.is_shared and self.weight != self.multiplier:
            for state in self._tracked.states:  # another optimizer may have reduced the gradient
                gradient = state.parameter.grad
                if gradient is not None and not carried_gradients.is_carried(state.parameter):
                    gradient.detach().zero_()
        try:
            try:
                if self._custom is not None:
                    self._custom(self._reductions.start_sparse())
                elif self._is_plain:
                    if self._vote.needs_buckets:
                        self._buckets.agree()
                    self._reductions.start_remaining()
            finally:
                self._reductions.deliver()
        except Exception:
            self._fail()
            raise

    def _invalid_error(self) -> UsageError:
        if not self._voter.invalid:
            return modified_gradient_error(_OTHER_RANK, None, None)
        state = self._tracked.states[self._voter.invalid[0]]
        hook = self._tracked.hooks.get(state.index)
        return modified_gradient_error(f"'{state.name}'", state.parameter, hook)

    def _discarded_error(self, index: int) -> UsageError:
        is_here = index in self._results.find().discarded
        name = self._tracked.states[index].name
        return discarded_result_error(name, is_here=is_here, contract=self._contract)

    # --- the ways in which backward passes end ---------------------------------------------------

    def _end_reduction(self) -> None:
        """Follows the delivery of all results, so nothing is in flight or needs to be abandoned."""
        self._step.advance(Event.REDUCTION)
        self._set_step_guard(False)
        carried_gradients.release(self._tracked.parameters)
        self._track_new_results()
        self._reductions.forget_factor()
        self._reductions.reset()
        self._tracked.register_hooks()  # the next pass may come without zero_grad()
        self._tracked.records.remember()
        self._warnings.after_reduction()

    def _fail(self) -> None:
        """Follows a failed reduction. The gradients count as local, so the step guard stays."""
        self._results.forget()
        self._reductions.forget_factor()  # all ranks have joined its exchange, or none can
        self._abandon_passes()
        self._tracked.register_hooks()
        self._step.advance(Event.FAILURE)

    def discard(self) -> None:
        """Ignores the results and errors of the reductions in flight, and starts a new step.

        It waits for the reductions in place, because the caller may overwrite the gradients.
        """
        self._reads.stop()
        self._abandon_passes(waits=True)
        carried_gradients.release(self._tracked.parameters)
        self._results.forget()
        self._step.advance(Event.DISCARD)

    def before_zero_grad(self) -> None:
        """Forgets the backward passes, and takes over shared parameters.

        One rank may call it alone, so it waits for nothing. ``after_zero_grad`` updates the phase
        and the results, once the wrapped optimizer has cleared the gradients.
        """
        if self._step.phase in LOCAL_PHASES:
            self._reject_change_in_flight("zero_grad()")
            self._set_step_guard(self.pending)  # the loop may be stepping the wrapped optimizer
            self._reads.stop()
            self._abandon_passes()
        if self._tracked.is_suspended:
            self._tracked.claim()
        self._tracked.register_hooks()

    def _on_suspend(self) -> None:
        """Yields the gradients to another reducer. They stay local, so the phase continues."""
        self._set_step_guard(False)
        if self.pending and not self._tracked.has_in_place_hook:  # only copies can be repeated
            self._abandon_passes()

    def _abandon_passes(self, *, waits: bool = False) -> None:
        """Makes the copies in flight stale, and counts the backward passes from 0 again."""
        self._reductions.abandon()
        if waits:
            with suppress(HoraError):
                self._reductions.discard_in_place()
        self._reductions.reset()

    # --- hooks -----------------------------------------------------------------------------------

    def _on_first_pass(self, index: int) -> None:
        self._results.on_first_pass(index)
        self._step.advance(Event.PASS)

    def _on_first_ready(self) -> None:
        self._buckets.drop_after_reset()
        self._step.on_last_pass()
        if self._contract.owns_gradients and self._overlap.is_enabled:  # a reduction will follow
            self._reductions.start_weights()

    def _on_ready(self, index: int) -> None:
        state = self._tracked.states[index]
        if state.overlap == Overlap.COPY:
            with suppress(HoraError):  # the reduction raises it, as it does without overlap
                self._reductions.start_from_hook(state)
            return
        try:
            if self._listener is None:
                self._reductions.start_from_hook(state)
            else:
                self._listener(state.name, state.parameter)
        except HoraError as error:
            self._fail_if_nothing_is_in_flight(error)
            raise

    def _on_further_pass(self, index: int) -> None:
        state = self._tracked.states[index]
        if state.overlap == Overlap.IN_PLACE:
            passes = self._tracked.settings.passes
            raise further_pass_error(state.name, passes, has_listener=self._has_listener)
        if state.overlap == Overlap.COPY:
            self._reductions.abandon()
        self._set_step_guard(True)

    def _set_step_guard(self, is_enabled: bool) -> None:
        if self._step_guard is not None:
            self._step_guard.set_enabled(is_enabled)

    def _fail_if_nothing_is_in_flight(self, error: HoraError) -> None:
        """Lets the script recompute its gradients without a call of ``synchronize()``."""
        is_group_lost = isinstance(error, _GROUP_FAILURES)  # and so are all of its operations
        if is_group_lost or not self._reductions.is_any_sent(self._tracked.states):
            self._fail()

    # --- for an owner that counts whole passes ---------------------------------------------------

    def open_pass(self, *, reduces: bool) -> None:
        """Lets the hooks work without Python. Unless the pass ``reduces``, they send nothing."""
        self._tracked.collector.open_pass(may_send=reduces and not self._tracked.is_shared)
        self._tracked.sender.set_holding(True)
        self._voter.keeps_invalid = False

    def stop_holding(self) -> None:
        """Makes the hooks of the open pass send each gradient at once, however small it is."""
        self._tracked.sender.set_holding(False)

    def close_pass(self) -> list[int]:
        """Returns the indices of the gradients that the pass has accumulated."""
        return self._tracked.collector.close_pass()

    @property
    def is_suspended(self) -> bool:
        """Whether another reducer has taken over the parameters."""
        return self._tracked.is_suspended

    def is_sent(self, index: int) -> bool:
        """Returns whether the reduction of a gradient has started."""
        return self._tracked.sender.is_sent(index)

    def mark_local(self) -> None:
        """Makes the next vote reduce the gradients, even if they are reduced already."""
        self._step.advance(Event.PASS)

    def has_changed_gradients(self) -> bool:
        """Returns whether a gradient that exists has changed since the last reduction."""
        return bool(self._tracked.records.assigned(includes_modified=True))

    def accept_changes(self) -> None:
        """Keeps the next vote from treating the present changes as those of the script."""
        self._reductions.reset()
        self._tracked.records.remember()

    def undo_discarded_reductions(self) -> None:
        """Restores the residuals if the script has cleared reduced gradients without a step."""
        gradients = (each.grad for each in self._tracked.parameters)
        self.feedback.after_possible_discard(partial(are_all_cleared, gradients))

    # --- for strategies --------------------------------------------------------------------------

    def combine(
        self, tensors: Iterable[tuple[str, torch.Tensor]], weight: float | None = None
    ) -> None:
        """Reduces named tensors in place with the options of the gradients. Blocks.

        Each reduction starts before the next tensor is taken from the iterable. ``weight``
        overrides ``self.weight``.
        """
        self.start_combining(tensors, weight)()

    def start_combining(
        self,
        tensors: Iterable[tuple[str, torch.Tensor]],
        weight: float | None = None,
        exact: bool = False,
    ) -> Callable[[], None]:
        """Starts ``combine`` and returns a function that waits. ``exact`` disables compression."""
        self.assign_names()
        return self._reductions.start_tensors(tensors, weight, exact)

    def completes(self, group: GradientGroup) -> bool:
        """Counts one more ready gradient and returns whether the group is complete."""
        return group.is_complete(self._tracked.collector.passes_left)

    def submit_group(self, group: GradientGroup) -> None:
        """Starts the reduction of a group in place, with zeros for missing gradients."""
        self.assign_names()
        try:
            self._reductions.start_bucket(group)
        except HoraError as error:
            self._fail_if_nothing_is_in_flight(error)
            raise

    def end_group(self, group: GradientGroup) -> list[torch.Tensor]:
        """Blocks until a group is reduced and returns the parameters that took part."""
        sender = self._tracked.sender
        sent = [state for state in group.states if sender.is_sent(state.index)]
        changed = sender.changed(Overlap.IN_PLACE)
        self._reductions.deliver([state.index for state in sent])
        for state in sent:
            if state.index in changed:
                raise modified_bucket_error(state.name)
        return [state.parameter for state in sent]
