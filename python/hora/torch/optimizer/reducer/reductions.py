"""The reductions of an optimizer's gradients that are in flight."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import torch
from torch.cuda import OutOfMemoryError

from hora._core import Overlap
from hora.codecs import Codec
from hora.errors import ErrorReason, HoraError, MismatchError
from hora.torch.operations.handle import Handle
from hora.torch.operations.submission import start_group_in_place
from hora.torch.operations.tensor_lists import divide_all
from hora.torch.operations.tensors import has_aliases
from hora.torch.operations.validation import Options, as_bucket, with_codec
from hora.torch.optimizer.reducer.encoding import GradientEncoding, Restore
from hora.torch.optimizer.reducer.error_feedback import ErrorFeedback
from hora.torch.optimizer.reducer.gradient_memory import can_copy
from hora.torch.optimizer.reducer.memory_shortage import MemoryShortage, placeholder
from hora.torch.optimizer.reducer.parameter_state import (
    GradientGroup,
    ParameterState,
    in_memory_order,
    operation_name,
)
from hora.torch.optimizer.reducer.pruning_masks import UnprunedIndices
from hora.torch.optimizer.reducer.residual_store import shared_name
from hora.torch.optimizer.reducer.tracked_parameters import TrackedParameters
from hora.torch.optimizer.reducer.votes import WHOLE_STEP, ParameterVote
from hora.torch.optimizer.reducer.weighted_average import (
    Started,
    WeightFactor,
    add_mismatch_hint,
    start_each,
    start_group,
)
from hora.torch.optimizer.replica_check import allreduce_max, digest_of

_REGULAR = ParameterVote()

_Predicate = Callable[[ParameterState], bool]


class _Encoded(NamedTuple):
    """A gradient that Python has submitted."""

    handle: Handle[Any]
    operand: torch.Tensor
    restore: Restore | None = None
    is_copy: bool = False
    is_gathered: bool = False
    unpruned: UnprunedIndices | None = None  # the mask with which it was sent


class _Operation(NamedTuple):
    """The gradients that are submitted together."""

    name: str
    states: list[ParameterState]
    bucket_options: Options | None = None  # None outside a bucket, where the encoding selects them
    residual_names: Sequence[str] = ()  # several if the gradients of a bucket share a codec

    @classmethod
    def outside_bucket(cls, name: str, states: list[ParameterState]) -> _Operation:
        return cls(name, states, None, () if states[0].encoding.codec is None else [name])


class Reductions:
    """Starts reductions, checks that their gradients are unchanged, and delivers or discards them.

    ``_core.GradientSender`` owns the memory of all of them, and submits the plain gradients. This
    class submits the rest: sparse, compressed, grouped and missing gradients, and weighted copies.

    Attributes:
        weight: This rank's weight in averages; None while all ranks count equally.
        shortage: Whether this rank submits placeholders, because it is out of memory.
    """

    def __init__(
        self,
        parameters: TrackedParameters,
        encoding: GradientEncoding,
        feedback: ErrorFeedback,
        *,
        keeps_layouts: bool,
    ) -> None:
        """With ``keeps_layouts``, gradients are sent in memory order while the ranks agree."""
        self._parameters = parameters
        self._sender = parameters.sender
        self._encoding = encoding
        self._feedback = feedback
        self._may_keep_layouts = keeps_layouts
        self.weight: float | None = None
        is_reported = parameters.contract.reports_memory_shortage
        self.shortage = MemoryShortage(encoding.process_set, is_enabled=is_reported)
        self._factor = WeightFactor(parameters, encoding.op_options, feedback)
        self._encoded: dict[int, _Encoded] = {}  # by parameter index
        self._unsent: dict[torch.device, list[ParameterState]] = {}  # await the ranks' weights
        self._agreed = _REGULAR  # what the ranks have found out about single parameters
        self._is_abandoned = False  # all that the hooks have started is stale

    @property
    def multiplier(self) -> float | None:
        """The factor of this rank's gradients in the weighted sum. It is usually ``weight``."""
        return self._factor.multiplier(self.weight)

    # --- start -----------------------------------------------------------------------------------

    def start_weights(self) -> None:
        """Starts the exchange of the ranks' weights, so that the hooks need not call Python."""
        with suppress(HoraError):  # the first submission raises it
            if self.weight is not None and self._factor.has_step_factor(
                self._parameters.prefix, self.weight
            ):
                self._step_factor()

    def start_from_hook(self, state: ParameterState) -> None:
        """Starts the reduction of a ready gradient, or of the group that it completes."""
        if self._is_abandoned and state.overlap == Overlap.COPY:
            return
        if self._awaits_agreement(state):
            return
        group = state.group
        passes_left = self._parameters.collector.passes_left
        # Another thread of autograd may be adding to a gradient on another device.
        unsent = self._unsent.setdefault(state.parameter.device, [])
        if group is None or group.is_bucket or group.is_complete(passes_left):
            unsent.append(state)
        while self._factor.has_step_factor(self._parameters.prefix, self.weight) and unsent:
            state = unsent.pop(0)
            group = state.group
            members = state.group_members if group is None or group.is_bucket else group.trainable()
            if self.is_any_sent(state.group_members):
                continue
            if state.overlap != Overlap.COPY or all(can_copy(s.parameter.grad) for s in members):
                self._start(members, group, state.overlap)

    def start_like_hook(self, state: ParameterState) -> None:
        """Starts the operation in which another rank's hook may have sent the gradient."""
        if self._awaits_agreement(state):
            return
        if state.group is None:
            self.start_single(state)
        elif state.group.is_bucket:
            self.start_whole(state.group)
        else:
            self.start_group(state.group)

    def start_whole(self, bucket: GradientGroup) -> None:
        """Starts a bucket with all of its members, unless a hook has done so."""
        if not self.is_any_sent(bucket.states):
            self._start(bucket.states, bucket, Overlap.NONE)

    def start_bucket(self, bucket: GradientGroup) -> None:
        """Starts a group in place, for a caller that may wait for it during the backward pass."""
        members = list(filter(self._is_missing, bucket.states))
        for state in members:
            # The backward pass may still need the memory when the result is delivered.
            gradient = state.gradient_to_reduce()
            if gradient.layout is torch.strided and has_aliases(gradient):
                state.parameter.grad = gradient.clone()
        self._start(members, bucket, Overlap.IN_PLACE)

    def start_remaining(self, omitted: Container[str] = ()) -> None:
        """Starts all missing reductions, with zeros for gradients that only other ranks have.

        ``omitted`` has the names of parameters without a group whose gradients stay local.
        """
        if self.weight is not None:
            self._step_factor()  # another rank's hook may have started the exchange of the weights
        is_regular = self._agreed is _REGULAR
        # A gradient that only ranks with the weight 0 have is unused, and the others omit it.
        sends_all = not omitted and (is_regular or self.multiplier != 0)
        if sends_all and self._sender.send_remaining() and is_regular:
            return
        self._step_factor()  # rescales the residuals, even without a weight
        if self.shortage.has_failed_pass:
            self._allocate_zeros()
        for group in self._parameters.groups:
            self.start_group(group)
        for bucket in self._parameters.buckets:  # an outdated bucket may have sent some members
            self._start(list(filter(self._is_missing, bucket.states)), bucket, Overlap.NONE)
        for state in self._states_except(self._sender.sent()):
            if state.name not in omitted:
                self.start_single(state)

    def start_group(self, group: GradientGroup) -> None:
        """Starts the reduction of a group, unless a hook has done so."""
        if not self.is_any_sent(group.states):
            # If a hook has sent the group on any rank, the other ranks must send the same members.
            sent = [state for state in group.states if state.index in self._agreed.sent]
            self._start(sent or group.trainable(), group, Overlap.NONE)

    def start_single(self, state: ParameterState) -> None:
        """Starts the reduction of one gradient, if it takes part and was not sent yet."""
        if self._is_missing(state):
            self._start([state], None, Overlap.NONE)

    def start_sparse(self) -> list[tuple[str, torch.Tensor]]:
        """Starts the sparse gradients, and returns the other parameters by operation name."""
        dense = []
        for state in filter(self._is_missing, self._parameters.states):
            if state.gradient_to_reduce().is_sparse:
                self.start_single(state)
            else:
                dense.append((self._parameters.key(state.name), state.parameter))
        return dense

    def start_tensors(
        self,
        tensors: Iterable[tuple[str, torch.Tensor]],
        weight: float | None,
        exact: bool,
    ) -> Callable[[], None]:
        """Starts to reduce other tensors like gradients, and returns a function that waits."""
        parameters = self._parameters
        weight = self.weight if weight is None else weight
        factor, weight = self._factor.factor_of_tensors(parameters.prefix, weight)
        if exact:
            plain = GradientEncoding(self._encoding.op_options)
            return start_each(tensors, lambda _: plain, factor, weight=weight)
        return start_each(tensors, self._encoding_by_key(), factor, weight=weight)

    # --- check -----------------------------------------------------------------------------------

    def is_any_sent(self, states: Iterable[ParameterState]) -> bool:
        """Returns whether this step has started the reduction of one of the gradients."""
        return any(self._sender.is_sent(state.index) for state in states)

    def takes_part(self, state: ParameterState) -> bool:
        """Returns whether the parameter's gradient is reduced in this step."""
        if state.parameter.requires_grad or state.parameter.grad is not None:
            return True
        return state.index in self._agreed.with_gradient or state.index in self._agreed.sent

    def gathered(self) -> frozenset[int]:
        """Returns the gradients that are in flight as sparse rows."""
        return frozenset(index for index, encoded in self._encoded.items() if encoded.is_gathered)

    def sent(self) -> frozenset[int]:
        """Returns what this rank has submitted since the last reduction."""
        sent = frozenset(self._sender.sent())
        return sent | {WHOLE_STEP} if self._factor.is_sent else sent

    def withdrawable(self) -> frozenset[int]:
        """Returns those of ``sent`` that the present ranks can discard together."""
        copies = frozenset(self._sender.copies()).difference(self._sender.lost_copies())
        has_weight = self._factor.is_sent and not self._parameters.has_in_place_hook
        return copies | {WHOLE_STEP} if has_weight else copies

    def find_stale(self) -> list[int]:
        """Returns the copies in flight that differ from what this rank would send now."""
        self._discard_lost()
        if self._is_abandoned:
            return [WHOLE_STEP, *self._sender.copies()]
        stale = self._sender.changed(Overlap.COPY)
        copied_groups = set()
        for index, encoded in self._encoded.items():
            state = self._parameters.states[index]
            if not encoded.is_copy:
                continue
            if encoded.unpruned is not state.encoding.unpruned():
                stale.append(index)
            if state.group is not None:
                copied_groups.add(state.group)
        for group in copied_groups:
            sent = [state for state in group.states if state.index in self._encoded]
            if sent != group.trainable():  # the script has frozen or unfrozen a member
                stale += [state.index for state in sent]
        return stale

    # --- deliver or discard ----------------------------------------------------------------------

    def apply_vote(self, combined: ParameterVote, is_in_place: _Predicate) -> None:
        """Discards the reductions that are stale on any rank. Collective.

        An operation completes only if all ranks submit it, so a rank that has not sends zeros.
        """
        states = self._parameters.states
        stale = combined.stale - {WHOLE_STEP}
        if WHOLE_STEP in combined.stale:
            stale |= {s.index for s in states if s.index in combined.sent and not is_in_place(s)}
            if WHOLE_STEP in combined.sent:
                self._factor.match_exchange(self._parameters.prefix)
        groups = {states[index].group or index: states[index] for index in sorted(stale)}
        factor = None if self.weight is None else 1.0  # gives a filler the form of the others
        discarded: list[ParameterState] = []
        fillers: list[Started] = []
        for state in groups.values():
            members = [each for each in state.group_members if each.index in combined.sent]
            discarded += members
            for operation in self._operations(members, state.group, combined.gathered):
                if not self.is_any_sent(parts := operation.states):
                    zeros = [part.new_zeros(int(part.index in combined.gathered)) for part in parts]
                    fillers.append(self._submit(operation, zeros, factor, is_copy=True))
        for handle, restores in fillers:
            _drain(handle, restores[0])
        self.discard(discarded)
        if WHOLE_STEP in combined.stale:
            self.forget_factor()
        self._agreed = combined._replace(sent=combined.sent - {s.index for s in discarded})

    def discard(self, states: Sequence[ParameterState]) -> None:
        """Waits for these reductions, ignores their results, and restores their residuals."""
        for state in states:
            if encoded := self._encoded.get(state.index):
                _drain(encoded.handle, encoded.restore)
                del self._encoded[state.index]
        self._sender.discard([state.index for state in states])
        groups = {state.group for state in states if state.group is not None}
        self._feedback.restore([s.name for s in states] + [group.name for group in groups])

    def abandon(self) -> None:
        """Makes the copies and the weight that are in flight stale, for the next vote to discard.

        Waiting for them would not do: on a rank that lacked such a gradient in this step, the
        operation would match that of the next step.
        """
        self._is_abandoned = self._is_abandoned or self._has_started()

    def discard_in_place(self) -> None:
        """Discards the reductions other than those of copies, which write to the gradients."""
        self._sender.flush()
        copies = set(self._sender.copies())
        self.discard([state for state in self._parameters.states if state.index not in copies])
        if self._parameters.has_in_place_hook:
            self.forget_factor()
        self._discard_lost()

    def discard_copies(self) -> None:
        """Discards the copies and the weight. They must complete without further submissions."""
        self.discard([self._parameters.states[index] for index in self._sender.copies()])
        self.forget_factor()

    def forget_factor(self) -> None:
        """Drops this step's factor, after an exchange of the weights that all ranks have joined."""
        self._factor.end_step()
        self._is_abandoned = self._is_abandoned and self._has_started()

    def deliver(self, indices: Sequence[int] | None = None) -> None:
        """Gives these gradients, or all, their results. Blocks, and then raises the first error."""
        encoded = filter(self._encoded.__contains__, self._encoded if indices is None else indices)
        delivered = list(map(self._parameters.states.__getitem__, encoded))
        errors = self._decode(delivered)
        weighted = [] if self.weight is None else self._sender.multiplied(indices)
        errors |= self._sender.deliver(indices)
        self._feedback.after_delivery()
        has_mismatch = any(isinstance(error, MismatchError) for error in errors.values())
        self.shortage.raise_if_on_any_rank(self._parameters.prefix, has_mismatch=has_mismatch)
        if errors:
            self._handle_errors(errors)
        if (delivered or weighted) and (divisor := self._factor.divisor()) is not None:
            # Aliases leave the version counters alone, which gradients in flight may share.
            weighted += [_values_of(state.gradient_to_reduce()) for state in delivered]
            divide_all(weighted, divisor)

    def clear_unused(self) -> None:
        """Removes the zeros that a group or a bucket has reduced for an unused parameter."""
        if self._parameters.contract.leaves_unused_none and self._agreed is not _REGULAR:
            for state in self._states_except(self._agreed.with_gradient):
                state.parameter.grad = None

    def reset(self) -> None:
        """Forgets the backward passes, without waiting. Copies stay in flight."""
        self._parameters.collector.reset()
        if self._encoded:
            self._encoded = {index: each for index, each in self._encoded.items() if each.is_copy}
        self._unsent.clear()
        self.shortage.reset()
        self._agreed = _REGULAR
        for group in self._parameters.groups:
            group.reset()

    def _allocate_zeros(self) -> None:
        """Finds a shortage before the engine allocates, because its failure aborts the group."""
        try:
            for state in filter(self._is_missing, self._parameters.states):
                if not (self.shortage.cause or self._is_unused(state)):
                    state.gradient_to_reduce()
        except OutOfMemoryError as error:
            self.shortage.record(error)

    def _states_except(self, indices: Iterable[int]) -> list[ParameterState]:
        states = self._parameters.states
        return [states[index] for index in sorted(set(range(len(states))).difference(indices))]

    def _has_started(self) -> bool:
        return self._factor.is_started or bool(self._sender.copies())

    def _discard_lost(self) -> None:
        """Discards what was abandoned in an earlier group, which no other rank will submit."""
        if not self._is_abandoned:
            return
        self.discard([self._parameters.states[index] for index in self._sender.lost_copies()])
        if not (self._factor.is_sent or self._sender.copies()):
            self.forget_factor()

    def _awaits_agreement(self, state: ParameterState) -> bool:
        """Returns whether the gradient has no bucket yet, or one that has lost a member."""
        if state.group is None:
            return self._parameters.needs_bucket(state)
        return state.group.is_bucket and not all(
            each.parameter.is_cuda and self.takes_part(each) for each in state.group.states
        )

    def _is_missing(self, state: ParameterState) -> bool:
        return self.takes_part(state) and not self._sender.is_sent(state.index)

    def _is_unused(self, state: ParameterState) -> bool:
        """Returns whether the ranks have agreed that the parameter's gradient is None."""
        is_known = self._parameters.contract.leaves_unused_none and self._agreed is not _REGULAR
        return is_known and state.index not in self._agreed.with_gradient

    def _encoding_by_key(self) -> Callable[[str], GradientEncoding]:
        parameters = self._parameters
        encodings = {parameters.key(state.name): state.encoding for state in parameters.states}

        def prepare(key: str) -> GradientEncoding:
            # The caller sends the tensor alone, with the residual of the gradient of that name.
            self._feedback.store.separate([key.removeprefix(parameters.prefix)])
            return encodings.get(key, self._encoding)

        return prepare

    def _step_factor(self) -> float | None:
        return self._factor.step_factor(self._parameters.prefix, self.weight)

    def _start(
        self, states: list[ParameterState], group: GradientGroup | None, overlap: Overlap
    ) -> None:
        if all(self._is_unused(state) and state.index not in self._agreed.sent for state in states):
            return
        shortage = self.shortage
        gathered = set()
        for state in states:
            gradient: Any = state.parameter.grad
            if overlap != Overlap.COPY and (state.sparse_dim or not shortage.cause):
                try:
                    gradient = state.gradient_to_reduce()
                except OutOfMemoryError as error:
                    shortage.record(error)
            if gradient is not None and state.encoding.is_gathered(gradient):
                gathered.add(state.index)
        for operation in self._operations(states, group, gathered):
            if not shortage.cause:
                try:
                    self._start_operation(operation, overlap, gathered)
                except OutOfMemoryError as error:
                    shortage.record(error)
            if shortage.cause:
                self._start_placeholder(operation)

    def _start_operation(
        self, operation: _Operation, overlap: Overlap, gathered: Container[int]
    ) -> None:
        parts = operation.states
        is_copy = overlap == Overlap.COPY
        try:
            tensors = self._sender.take([part.index for part in parts], overlap)
            factor = self._step_factor()  # may rescale the residuals, which _submit copies
            handle, restores = self._submit(operation, tensors, factor, is_copy=is_copy)
        except BaseException:
            self._sender.discard([part.index for part in parts])
            self._feedback.restore([operation.name, *(part.name for part in parts)])
            raise
        for part, tensor, restore in zip(parts, tensors, restores, strict=True):
            self._encoded[part.index] = _Encoded(
                handle, tensor, restore, is_copy, part.index in gathered, part.encoding.unpruned()
            )

    def _start_placeholder(self, operation: _Operation) -> None:
        key = self._parameters.key(operation.name)
        operand = placeholder()
        handle = start_group_in_place(key, [operand], self._encoding.op_options)
        indices = [part.index for part in operation.states]
        self._sender.take(indices, Overlap.NONE)
        self._encoded |= dict.fromkeys(indices, _Encoded(handle, operand))

    def _operations(
        self, states: list[ParameterState], group: GradientGroup | None, gathered: Container[int]
    ) -> Iterator[_Operation]:
        """Divides gradients into operations. Sparse rows are gathered separately."""
        dense = []
        for state in states:
            if group is None or state.index in gathered:
                yield _Operation.outside_bucket(state.name, [state])
            else:
                dense.append(state)
        if group is not None and group.is_bucket:
            yield from self._bucket_operations(dense)
        elif group is not None and dense:
            yield _Operation.outside_bucket(group.name, dense)

    def _bucket_operations(self, states: list[ParameterState]) -> Iterator[_Operation]:
        """Yields one operation for each codec, and one for the rest. Advances the warm-up."""
        by_codec: dict[Codec | None, list[ParameterState]] = {}
        for state in states:
            codec = state.encoding.codec_for(state.parameter)
            key = self._parameters.key(state.name)
            if codec is not None and self._encoding.sent[key] < codec.warmup:
                if self._feedback.is_revocable:
                    self._feedback.save(state.name)
                self._encoding.sent[key] += 1
                codec = None
            by_codec.setdefault(codec, []).append(state)
        plain = self._encoding.op_options
        for codec, members in by_codec.items():
            if codec is None:
                yield _Operation(operation_name(members), members, as_bucket(plain))
            else:
                names = [state.name for state in members]
                name = shared_name(names) if len(names) > 1 else names[0]
                yield _Operation(name, members, as_bucket(with_codec(plain, codec)), names)

    def _prepare_residuals(self, operation: _Operation, *, may_be_undone: bool) -> None:
        if len(operation.residual_names) > 1:  # a pruned gradient is sent as two tensors
            keys = [(s.name, i) for s in operation.states for i in range(1 + s.encoding.is_pruned)]
            self._feedback.store.share(operation.name, keys)
        else:
            self._feedback.store.separate([operation.name])
        for name in operation.residual_names if may_be_undone else ():
            self._feedback.save(name)

    def _submit(
        self,
        operation: _Operation,
        tensors: list[torch.Tensor],
        factor: float | None,
        *,
        is_copy: bool,
    ) -> Started:
        """Starts one operation, which reduces the tensors in place."""
        name, states, options, residual_names = operation
        if residual_names:
            may_be_undone = is_copy or self._feedback.is_revocable
            self._prepare_residuals(operation, may_be_undone=may_be_undone)
        if self._sender.keeps_layouts and all(map(self._may_keep_layout, states)):
            tensors = list(map(in_memory_order, tensors))
        encodings = [state.encoding for state in states]
        group = states[0].group
        key = self._parameters.key(name)
        digest = None
        if group and len(states) < len(group.states) and name != states[0].name:
            digest = digest_of(state.name for state in states)  # the name does not identify them
        return start_group(key, tensors, encodings, factor, op_options=options, digest=digest)

    def _may_keep_layout(self, state: ParameterState) -> bool:
        """Returns whether any rank may send a gradient in memory order, which saves two copies."""
        return self._may_keep_layouts and state.encoding.is_elementwise

    def _decode(self, states: list[ParameterState]) -> dict[int, HoraError]:
        """Waits for gradients that Python has submitted. Returns the errors by index."""
        errors = {}
        for state in states:
            encoded = self._encoded[state.index]
            if encoded.is_copy:
                state.gradient_to_reduce()  # records the layout, now that it is final
            result = encoded.operand  # after a mismatch, a repetition needs its weighted values
            try:
                encoded.handle.wait()
                if encoded.restore is not None:
                    result = encoded.restore()
            except HoraError as error:
                errors[state.index] = error.with_traceback(None)  # no cycle may keep the pass alive
            if result.is_sparse:
                state.set_sparse_result(result)
            del self._encoded[state.index]
        return errors

    def _are_same_on_all_ranks(self, states: list[ParameterState]) -> bool:
        digest = digest_of(sorted(state.name for state in states))
        key = self._parameters.key("layouts()")
        high, low = allreduce_max([digest, -digest], self._encoding.process_set, key)
        return high == -low

    def _handle_errors(self, errors: dict[int, HoraError]) -> None:
        """Repeats the reductions that failed for their layout, and raises the first other error."""
        states = self._parameters.states
        # If the ranks' memory layouts differ, so do the shapes, and all ranks get this error. A new
        # or joined rank has missed an earlier mismatch, so ``keeps_layouts`` may differ as well.
        mismatched = (states[i] for i in errors if errors[i].reason is ErrorReason.SHAPE_MISMATCH)
        repeated = list(filter(self._may_keep_layout, mismatched))
        if repeated and self._are_same_on_all_ranks(repeated):
            self._sender.keeps_layouts = False
            for state in repeated:
                del errors[state.index]
                key = self._parameters.key(state.name)
                gradient = state.gradient_to_reduce()  # it is already weighted
                handle, (restore,) = start_group(key, [gradient], [state.encoding], None)
                self._encoded[state.index] = _Encoded(handle, gradient, restore)
            errors |= self._decode(repeated)
        for index, error in sorted(errors.items()):
            if error.reason is ErrorReason.TENSOR_COUNT_MISMATCH:
                self._factor.match_exchange(self._parameters.prefix)  # only some ranks have weights
            if isinstance(error, MismatchError):
                members = states[index].group_members
                raise add_mismatch_hint(
                    error,
                    [each.encoding for each in members],
                    has_frozen=not all(each.can_train for each in members),
                )
            raise error


def _values_of(gradient: torch.Tensor) -> torch.Tensor:
    return gradient._values() if gradient.is_sparse else gradient.data


def _drain(handle: Handle[Any], restore: Restore | None) -> None:
    """Waits for an operation, and decodes its result. Ignores errors."""
    with suppress(HoraError):
        handle.wait()
        if restore is not None:
            restore()
