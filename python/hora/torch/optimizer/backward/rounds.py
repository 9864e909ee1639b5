"""The vote by which the ranks match their backward passes, over all optimizers of a process set.

A pass may reach other optimizers on each rank, and a rank without data waits in the step of only
one of them. Each round therefore selects optimizers, and all ranks reduce these in the same order.
The vote carries that of the first optimizer's reducer, so that a steady round has no other.
"""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from struct import Struct
from typing import NamedTuple, Protocol
from zlib import crc32

from hora import _core
from hora._internal.message_text import ranks_text
from hora.core.interruptions import is_interruption
from hora.core.ops import GRADIENT_PRIORITY
from hora.diagnosis.advice import BACKWARD_PASS_REMEDY
from hora.errors import HoraError, MismatchError, UsageError
from hora.process_sets import ProcessSet
from hora.torch.operations.barriers import after_join_hooks
from hora.torch.operations.validation import ALLREDUCE, Options
from hora.torch.optimizer.backward.empty_passes import EmptyPasses, update_late_ranks
from hora.torch.optimizer.backward.extra_gradients import ExtraGradients
from hora.torch.optimizer.backward.running_statistics import MISMATCH_REMEDY, RunningStatistics
from hora.torch.optimizer.reducer import votes
from hora.torch.optimizer.reducer.memory_shortage import SharedOutOfMemoryError
from hora.torch.optimizer.reducer.reducer import GradientReducer
from hora.torch.optimizer.reducer.votes import Place, Vote
from hora.torch.optimizer.replica_check import allreduce_max
from hora.torch.optimizer.synchronizer import Synchronizer

_NAME = "wrap_optimizer.gradients"
# The flags; the checksum of the optimizers' numbers, and its complement; the reducer's vote.
_FORMAT = Struct(f"<HII{votes.VOTE_BYTES}s")


class Member(Protocol):
    """An optimizer in the rounds. ``BackwardPasses`` describes the attributes."""

    synchronizer: Synchronizer
    reducer: GradientReducer
    extra: ExtraGradients
    statistics: RunningStatistics
    empty: EmptyPasses
    per_step: int
    has_missed_pass: bool

    def has_earlier_passes(self, most_per_step: int) -> bool:
        """Returns whether local sums are complete once an optimizer's ``most_per_step`` are."""

    def reduce(self, place: Place, for_step: bool, combined: Vote | None) -> None:
        """Reduces the gradients if that is due on any rank."""

    def discard_gradients(self) -> None:
        """Frees the gradients, of which only some are reduced, and undoes their effects."""


class _Flag:
    """The bits of a vote. They are plain integers, because the operators of IntFlag are slow."""

    IN_PASS = 1 << 0  # the rank has ended a backward pass
    PAST_PASSES = 1 << 1  # it is in step() or a similar call, with a weight other than 0
    HAS_EXTRA = 1 << 2  # it has ExtraGradients
    LACKS_VOTE = 1 << 3  # its first optimizer is not ready to vote
    DIFFERENT = 1 << 4  # only in a result: the ranks propose different optimizers
    MAY_BE_LATE = 1 << 5  # replaces PAST_PASSES if the rank has EmptyPasses
    BEFORE_STEP = 1 << 6  # the rank is not yet in a call that averages the running statistics
    HAS_STATISTICS = 1 << 7  # it is, and has started their exchange
    LACKS_STATISTICS = 1 << 8  # it is, and has none
    STALE_STATISTICS = 1 << 9  # an earlier call has started the exchange


class _Result(NamedTuple):
    """The result of a round's vote."""

    own: int  # this rank's flags
    combined: int  # the flags of all ranks
    carried: Vote | None  # the combined vote of the first optimizer, if all ranks have sent it


class _Rounds:
    """The rounds of one process set. It holds the optimizers weakly. Not thread-safe."""

    def __init__(self) -> None:
        self.members: weakref.WeakValueDictionary[int, Member] = weakref.WeakValueDictionary()
        self.had_late_rank = False  # in the last round, an empty pass has replaced a rank's pass
        self._missed_pass = False  # only other ranks have made a pass for the last round

    def run(
        self, proposed: list[Member], place: Place | None = None, for_step: bool = False
    ) -> int:
        """Runs a round, and returns the combined flags. ``place`` is None after a pass."""
        caller = proposed[0]
        process_set = caller.synchronizer.process_set
        required = list(map(register, proposed))
        numbers, selected = required, proposed
        if place is None and len(self.members) > 1:
            numbers = sorted({*required, *self._with_earlier_passes(proposed)})
            selected = [self.members[number] for number in numbers]
        try:
            own, combined, carried = self._vote(proposed, numbers, selected[0], place)
            has_pass = bool(combined & _Flag.IN_PASS)
            if combined & _Flag.DIFFERENT:
                selected = self._select(numbers if place is None else [], required, process_set)
            self._prepare_late_ranks(selected, caller, own, has_pass=has_pass)
            error = _reduce_each(selected, caller, place or Place.READ, for_step, carried)
            for member in selected if has_pass and combined & _Flag.HAS_EXTRA else ():
                member.extra.reduce(member.reducer, process_set)
            _finish_statistics(caller, own, combined)
        except SharedOutOfMemoryError as failure:
            self.had_late_rank = False
            raise _after_shortage(selected, failure) from None
        except HoraError as failure:
            self.had_late_rank = False
            # The reductions in flight have failed too. After an interruption, they may end only
            # once all ranks have followed it.
            if not (isinstance(failure, UsageError) or is_interruption(failure)):
                for member in proposed:
                    member.reducer.discard()
            raise
        if has_pass and combined & _Flag.PAST_PASSES:
            raise _unmatched_pass_error(own, place, process_set)
        if error is not None:
            raise error
        self._record(selected, caller, own, combined)
        return combined

    def _vote(
        self, proposed: list[Member], numbers: list[int], first: Member, place: Place | None
    ) -> _Result:
        """Exchanges the vote of a round in which this rank would reduce ``numbers``. Collective."""
        caller = proposed[0]
        flags = self._flags(proposed, place)
        is_late = flags & _Flag.MAY_BE_LATE and first.empty.follows_constant
        with first.synchronizer.voting():
            # In these cases, the round may change the gradients before the reducer can vote.
            is_ready = not (is_late or self.had_late_rank or first.has_missed_pass)
            own = first.synchronizer.propose(place or Place.READ) if is_ready else None
            flags |= _start_statistics(caller, place)
            flags |= _Flag.LACKS_VOTE if own is None else 0
            set_id = caller.synchronizer.set_id
            options = Options(ALLREDUCE, process_set=set_id, priority=GRADIENT_PRIORITY)
            operation = _core.Vote(_NAME, _encode(flags, numbers, own), options)
            if own is not None:
                first.synchronizer.send_with_vote(own, is_certain=len(self.members) == 1)
            return _Result(flags, *_decode(operation.wait()))

    def _flags(self, proposed: list[Member], place: Place | None) -> int:
        caller = proposed[0]
        if place is not None and caller.reducer.weight == 0:
            return 0
        if place is not None and not self._may_be_late(caller):
            return _Flag.PAST_PASSES
        flags = _Flag.HAS_EXTRA if any(member.extra.are_present() for member in proposed) else 0
        return flags | (_Flag.IN_PASS if place is None else _Flag.MAY_BE_LATE)

    def _may_be_late(self, caller: Member) -> bool:
        members = self.members.values()
        return caller.empty.count > 0 and all(x.empty.has_results(x.reducer) for x in members)

    def _prepare_late_ranks(
        self, selected: list[Member], caller: Member, own: int, *, has_pass: bool
    ) -> None:
        """Gives a late rank the gradients that it needs in this round. Collective after one."""
        follows_late_round, self.had_late_rank = self.had_late_rank, False
        if has_pass and own & _Flag.MAY_BE_LATE:
            for member in selected:
                if member.empty.follows_constant:
                    member.empty.before_late_round(member.reducer)
        elif follows_late_round and not has_pass:
            # Clipping by the norm of all gradients also changes those of the other optimizers.
            process_set = caller.synchronizer.process_set
            reduced = [n for n, each in self.members.items() if each.reducer.is_reduced]
            for each in self._select([register(caller), *reduced], [], process_set):
                update_late_ranks(each.reducer, each.extra, process_set, is_late=self._missed_pass)

    def _record(self, selected: list[Member], caller: Member, own: int, combined: int) -> None:
        """Records which ranks have taken part in a round without a pass."""
        has_pass = bool(combined & _Flag.IN_PASS)
        self.had_late_rank = has_pass and bool(combined & _Flag.MAY_BE_LATE)
        self._missed_pass = has_pass and not own & _Flag.IN_PASS
        is_late = has_pass and bool(own & _Flag.MAY_BE_LATE)
        for member in selected:
            member.has_missed_pass = self._missed_pass and not is_late
        for member in {caller, *selected} if is_late else ():
            member.empty.replace_pass(member.reducer.weight)

    def _with_earlier_passes(self, due: list[Member]) -> list[int]:
        passes = max(member.per_step for member in due)
        set_id = due[0].synchronizer.set_id
        return [
            number
            for number, member in self.members.items()
            if member.synchronizer.set_id == set_id and member.has_earlier_passes(passes)
        ]

    def _select(
        self, numbers: list[int], required: list[int], process_set: ProcessSet
    ) -> list[Member]:
        """Returns the optimizers that are in the ``numbers`` of any rank. Collective.

        It omits one that a rank has garbage-collected, unless that one is ``required``.
        """
        members = dict(self.members)
        (last,) = allreduce_max([max(numbers, default=-1)], process_set, f"{_NAME}.last")
        if last < 0:
            raise UsageError(
                "wrap_optimizer: the ranks are in calls of different optimizers. Call step() of "
                "each optimizer on all ranks, in the same order"
            )
        everything = range(last + 1)
        own = [x for n in everything for x in (n in numbers, n in required, n not in members)]
        combined = allreduce_max(own, process_set, f"{_NAME}.optimizers")
        selected, needed, missing = (
            {n for n in everything if combined[3 * n + i]} for i in range(3)
        )
        if needed & missing:
            lacking = _ranks_where(not members.keys() >= needed, process_set)
            raise UsageError(
                f"backward(): the pass has reached an optimizer that is missing on {lacking}. "
                "Call wrap_optimizer on all ranks, in the same order. After you drop an optimizer "
                "whose parameters still get gradients, call gc.collect()"
            )
        return [members[number] for number in sorted(selected - missing)]


_rounds: dict[int, _Rounds] = {}  # by process set


def register(member: Member) -> int:
    """Adds an optimizer to the rounds, and returns its number, which is equal on all ranks."""
    member.reducer.assign_names()
    _rounds_of(member.synchronizer.set_id).members[member.reducer.number] = member
    return member.reducer.number


def unregister(member: Member) -> None:
    """Removes an optimizer whose number or process set changes."""
    for rounds in _rounds.values():
        for number in [number for number, each in rounds.members.items() if each is member]:
            del rounds.members[number]


def reduce_after_pass(due: Sequence[Member]) -> None:
    """Reduces these optimizers, and those that only earlier passes of the step have reached."""
    for set_id in sorted({member.synchronizer.set_id for member in due}):
        _rounds_of(set_id).run([member for member in due if member.synchronizer.set_id == set_id])


def reduce_in_call(member: Member, place: Place, for_step: bool) -> None:
    """Takes part in rounds until all ranks have ended their passes and reached ``place``."""
    rounds = _rounds_of(member.synchronizer.set_id)
    member.statistics.begin_call()
    while True:
        combined = rounds.run([member], place, for_step)
        if member.reducer.arrived and not combined & _Flag.IN_PASS:
            member.empty.clear()
            return
        if place is Place.READ and rounds.had_late_rank and member.reducer.weight != 0:
            return  # the other ranks have reduced gradients, so their reads do not vote


def _rounds_of(set_id: int) -> _Rounds:
    if set_id not in _rounds:
        _rounds[set_id] = _Rounds()
    return _rounds[set_id]


def _encode(flags: int, numbers: list[int], vote: Vote | None) -> bytes:
    """Returns bytes whose bitwise OR over the ranks encodes the result of the round."""
    optimizers = crc32(repr(numbers).encode())
    carried = b"" if vote is None else votes.encode(vote)
    return _FORMAT.pack(flags, optimizers, optimizers ^ 0xFFFFFFFF, carried)


def _decode(data: bytes) -> tuple[int, Vote | None]:
    flags, ones, zeros, carried = _FORMAT.unpack(data)
    flags |= _Flag.DIFFERENT if ones & zeros else 0
    return flags, None if flags & (_Flag.DIFFERENT | _Flag.LACKS_VOTE) else votes.decode(carried)


def _reduce_each(
    members: list[Member], caller: Member, place: Place, for_step: bool, carried: Vote | None
) -> Exception | None:
    """Returns the first error, after all members, so that no gradient stays in flight.

    It raises a ``SharedOutOfMemoryError`` instead, because that error ends the round.
    """
    errors = []
    for member in members:
        try:
            member.reduce(
                place, for_step and member is caller, carried if member is members[0] else None
            )
        except (HoraError, Warning) as error:
            errors.append(error)
    for each in errors:
        if isinstance(each, SharedOutOfMemoryError):
            raise each
    return next(iter(errors), None)


def _start_statistics(member: Member, place: Place | None) -> int:
    """Starts the exchange of the running statistics if it is due, and returns the vote's flags."""
    if place is None or place < Place.SCALER:  # a GradScaler may skip step()
        return _Flag.BEFORE_STEP
    if not member.statistics.start(member.reducer, member.synchronizer.process_set):
        return _Flag.LACKS_STATISTICS
    return _Flag.HAS_STATISTICS | (_Flag.STALE_STATISTICS if member.statistics.is_stale else 0)


def _finish_statistics(member: Member, own: int, combined: int) -> None:
    """Ends the exchange if all ranks have started it. Otherwise it stays in flight."""
    if combined & (_Flag.BEFORE_STEP | _Flag.DIFFERENT) or not combined & _Flag.HAS_STATISTICS:
        return
    if combined & _Flag.LACKS_STATISTICS:
        lacking = _ranks_where(bool(own & _Flag.LACKS_STATISTICS), member.synchronizer.process_set)
        raise MismatchError(
            f"step(): the other ranks average running statistics, but there are none to average on "
            f"{lacking}. {MISMATCH_REMEDY}"
        )
    is_any_stale = bool(combined & _Flag.STALE_STATISTICS)
    member.statistics.finish(
        member.reducer, member.synchronizer.process_set, is_any_stale=is_any_stale
    )


def _after_shortage(members: list[Member], error: SharedOutOfMemoryError) -> Exception:
    """Discards the gradients of the round, and returns the error for the script."""
    for member in members:
        member.discard_gradients()
    error.__traceback__ = None  # its reference cycle would keep the autograd graph alive
    return error.for_script()


def _unmatched_pass_error(own: int, place: Place | None, process_set: ProcessSet) -> UsageError:
    is_behind = bool(own & _Flag.PAST_PASSES)
    ahead = _ranks_where(bool(own & _Flag.IN_PASS), process_set)
    behind = _ranks_where(is_behind, process_set)
    if readers := _ranks_where(is_behind and place is Place.READ, process_set):
        return UsageError(
            "optimizer.param_groups: reading accumulated gradients through it averages them, and "
            f"is collective. The read on {readers} has met a further backward pass on {ahead}. "
            "Read the local gradients through model.parameters(), or make the same reads and "
            "backward passes on all ranks"
        )
    return UsageError(
        f"backward(): this step has more backward passes on {ahead} than on {behind}, including "
        f"those that have raised an exception. {BACKWARD_PASS_REMEDY}"
    )


def _ranks_where(condition: bool, process_set: ProcessSet) -> str:
    """Names the ranks on which the condition holds; "" if there are none. Collective."""
    own = [condition and rank == process_set.rank() for rank in range(len(process_set.ranks))]
    found = allreduce_max(own, process_set, f"{_NAME}.ranks")
    ranks = [rank for rank, holds in zip(process_set.ranks, found, strict=True) if holds]
    return ranks_text(ranks) if ranks else ""


def _after_join(set_id: int) -> None:
    for member in _rounds_of(set_id).members.values():
        member.statistics.forget()  # the join has completed it
    _rounds_of(set_id).had_late_rank = False


after_join_hooks.append(_after_join)
