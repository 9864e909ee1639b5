"""The vote by which the ranks match their backward passes, over all optimizers of a process set.

A pass may reach other optimizers on each rank, and a rank without data waits in the step of only
one of them. Each round therefore selects optimizers, and all ranks reduce these in the same order.
"""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from contextlib import AbstractContextManager
from struct import Struct
from typing import Protocol
from zlib import crc32

from hora import _core
from hora._internal.message_text import ranks_text
from hora.core.ops import GRADIENT_PRIORITY, reset_count
from hora.diagnosis.advice import BACKWARD_PASS_REMEDY
from hora.errors import HoraError, MismatchError, UsageError
from hora.process_sets import ProcessSet
from hora.torch.operations.barriers import after_join_hooks
from hora.torch.operations.validation import ALLREDUCE, Options
from hora.torch.optimizer.backward.empty_passes import EmptyPasses, update_late_ranks
from hora.torch.optimizer.backward.extra_gradients import ExtraGradients
from hora.torch.optimizer.backward.running_statistics import MISMATCH_REMEDY, RunningStatistics
from hora.torch.optimizer.reducer.memory_shortage import SharedOutOfMemoryError
from hora.torch.optimizer.reducer.reducer import GradientReducer
from hora.torch.optimizer.reducer.votes import Place
from hora.torch.optimizer.replica_check import allreduce_max

_NAME = "wrap_optimizer.gradients"
_FORMAT = Struct("<HII")  # the flags; the checksum of the optimizers' numbers, and its complement


class Member(Protocol):
    """The part of an optimizer that the rounds use."""

    _reducer: GradientReducer
    _extra: ExtraGradients
    _statistics: RunningStatistics
    _empty: EmptyPasses
    _set_id: int
    _has_missed_pass: bool

    @property
    def process_set(self) -> ProcessSet:
        """The ranks that train together."""

    @property
    def backward_passes_per_step(self) -> int:
        """The number of backward passes that are accumulated before a reduction."""

    def _has_earlier_passes(self, most_per_step: int) -> bool: ...

    def _reduce_once(self, place: Place, for_step: bool) -> None: ...

    def _discard_gradients(self) -> None: ...

    def _waiting(self) -> AbstractContextManager[None]: ...


class _Flag:
    """The bits of a vote. They are plain integers, because the operators of IntFlag are slow."""

    IN_PASS = 1 << 0  # the rank has ended a backward pass
    PAST_PASSES = 1 << 1  # it is in step() or a similar call, with a weight other than 0
    HAS_EXTRA = 1 << 2  # it has ExtraGradients
    HAS_SEVERAL = 1 << 3  # it has several optimizers
    DIFFERENT = 1 << 4  # only in a result: the ranks propose different optimizers
    MAY_BE_LATE = 1 << 5  # replaces PAST_PASSES if the rank has EmptyPasses
    BEFORE_STEP = 1 << 8  # the rank is not yet in a call that averages the running statistics
    HAS_STATISTICS = 1 << 9  # it is, and has started their exchange
    LACKS_STATISTICS = 1 << 10  # it is, and has none
    STALE_STATISTICS = 1 << 11  # an earlier call has started the exchange


class _Vote:
    """A vote in flight."""

    def __init__(self, set_id: int, flags: int, numbers: Sequence[int]) -> None:
        checksum = crc32(repr(numbers).encode())
        options = Options(ALLREDUCE, process_set=set_id, priority=GRADIENT_PRIORITY)
        own = _FORMAT.pack(flags, checksum, checksum ^ 0xFFFFFFFF)
        self._operation = _core.Vote(_NAME, own, options)

    def wait(self) -> int:
        flags, ones, zeros = _FORMAT.unpack(self._operation.wait())
        return int(flags) | (_Flag.DIFFERENT if ones & zeros else 0)


class _Rounds:
    """The rounds of one process set. It holds the optimizers weakly. Not thread-safe."""

    def __init__(self) -> None:
        self.members: weakref.WeakValueDictionary[int, Member] = weakref.WeakValueDictionary()
        self.single_in: int | None = None  # the group whose ranks all have only one optimizer
        self.had_late_rank = False  # in the last round, an empty pass has replaced a rank's pass
        self._missed_pass = False  # only other ranks have made a pass for the last round

    def run(self, proposed: list[Member], place: Place | None, for_step: bool) -> bool:
        """Runs a round; ``place`` is None after a pass. Returns whether any rank has ended one."""
        caller = proposed[0]
        required = list(map(register, proposed))
        own = self._flags(proposed, place)
        numbers, selected = required, proposed
        if place is None and own & _Flag.HAS_SEVERAL:
            numbers = sorted({*required, *self._with_earlier_passes(proposed)})
            selected = [self.members[number] for number in numbers]
        try:
            own |= _start_statistics(caller, place)
            vote = _Vote(caller._set_id, own, numbers)
            # A single optimizer needs no selection, so its own vote is sent together with this one.
            if self.single_in != reset_count():
                with caller._waiting():
                    combined = vote.wait()
                if combined & _Flag.DIFFERENT:
                    selected = self._select(
                        numbers if place is None else [], required, caller.process_set
                    )
            if own & _Flag.MAY_BE_LATE or self.had_late_rank:
                self._prepare_late_ranks(selected, caller, own, vote)
            error = _reduce_each(selected, caller, place or Place.READ, for_step)
            combined = vote.wait()
            self.single_in = None if combined & _Flag.HAS_SEVERAL else reset_count()
            has_pass = bool(combined & _Flag.IN_PASS)
            for member in selected if has_pass and combined & _Flag.HAS_EXTRA else ():
                member._extra.reduce(member._reducer, member.process_set)
            _finish_statistics(caller, own, combined)
        except SharedOutOfMemoryError as failure:
            self.had_late_rank = False
            vote.wait()
            raise _after_shortage(selected, failure) from None
        except HoraError as failure:
            self.had_late_rank = False
            if not isinstance(failure, UsageError):  # the reductions in flight have failed too
                for member in proposed:
                    member._reducer.discard()
            raise
        if has_pass and combined & _Flag.PAST_PASSES:
            raise _unmatched_pass_error(own, caller.process_set)
        if error is not None:
            raise error
        self._record(selected, caller, own, combined)
        return has_pass

    def _flags(self, proposed: list[Member], place: Place | None) -> int:
        flags = _Flag.HAS_SEVERAL if len(self.members) > 1 else 0
        caller = proposed[0]
        if place is not None and caller._reducer.weight == 0:
            return flags
        if place is not None and not self._may_be_late(caller):
            return flags | _Flag.PAST_PASSES
        if any(member._extra.are_present() for member in proposed):
            flags |= _Flag.HAS_EXTRA
        return flags | (_Flag.IN_PASS if place is None else _Flag.MAY_BE_LATE)

    def _may_be_late(self, caller: Member) -> bool:
        members = self.members.values()
        return caller._empty.count > 0 and all(x._empty.has_results(x._reducer) for x in members)

    def _prepare_late_ranks(
        self, selected: list[Member], caller: Member, own: int, vote: _Vote
    ) -> None:
        """Gives a late rank the gradients that it needs in this round. Collective after one."""
        with_copies = [member for member in selected if member._empty.follows_constant]
        follows_late_round, self.had_late_rank = self.had_late_rank, False
        if not (follows_late_round or with_copies):
            return  # the optimizer's own vote need not wait for this one
        with caller._waiting():
            has_pass = vote.wait() & _Flag.IN_PASS
        if has_pass and own & _Flag.MAY_BE_LATE:
            for member in with_copies:
                member._empty.before_late_round(member._reducer)
        elif follows_late_round and not has_pass:
            # Clipping by the norm of all gradients also changes those of the other optimizers.
            reduced = [n for n, each in self.members.items() if each._reducer.is_reduced]
            for each in self._select([register(caller), *reduced], [], caller.process_set):
                update_late_ranks(
                    each._reducer, each._extra, each.process_set, is_late=self._missed_pass
                )

    def _record(self, selected: list[Member], caller: Member, own: int, combined: int) -> None:
        """Records which ranks have taken part in a round without a pass."""
        has_pass = bool(combined & _Flag.IN_PASS)
        self.had_late_rank = has_pass and bool(combined & _Flag.MAY_BE_LATE)
        self._missed_pass = has_pass and not own & _Flag.IN_PASS
        is_late = has_pass and bool(own & _Flag.MAY_BE_LATE)
        for member in selected:
            member._has_missed_pass = self._missed_pass and not is_late
        for member in {caller, *selected} if is_late else ():
            member._empty.replace_pass(member._reducer.weight)

    def _with_earlier_passes(self, due: list[Member]) -> list[int]:
        passes = max(member.backward_passes_per_step for member in due)
        return [
            number
            for number, member in self.members.items()
            if member._set_id == due[0]._set_id and member._has_earlier_passes(passes)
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
    member._reducer.assign_names()
    number = int(member._reducer.prefix.split(".")[1])
    rounds = _rounds_of(member._set_id)
    if rounds.members.get(number) is not member:
        rounds.members[number] = member
        rounds.single_in = None
    return number


def unregister(member: Member) -> None:
    """Removes an optimizer whose number or process set changes."""
    for rounds in _rounds.values():
        for number in [number for number, each in rounds.members.items() if each is member]:
            del rounds.members[number]


def reduce_after_pass(due: list[Member]) -> None:
    """Reduces these optimizers, and those that only earlier passes of the step have reached."""
    for set_id in sorted({member._set_id for member in due}):
        proposed = [member for member in due if member._set_id == set_id]
        _rounds_of(set_id).run(proposed, None, for_step=False)


def reduce_in_call(member: Member, place: Place, for_step: bool) -> None:
    """Takes part in rounds until all ranks have ended their passes and reached ``place``."""
    rounds = _rounds_of(member._set_id)
    member._statistics.begin_call()
    while rounds.run([member], place, for_step) or not member._reducer.arrived:
        if place is Place.READ and rounds.had_late_rank and member._reducer.weight != 0:
            return  # the other ranks have reduced gradients, so their reads do not vote
    member._empty.clear()


def _rounds_of(set_id: int) -> _Rounds:
    if set_id not in _rounds:
        _rounds[set_id] = _Rounds()
    return _rounds[set_id]


def _reduce_each(
    members: list[Member], caller: Member, place: Place, for_step: bool
) -> Exception | None:
    """Returns the first error, after all members, so that no gradient stays in flight.

    It raises a ``SharedOutOfMemoryError`` instead, because that error ends the round.
    """
    errors = []
    for member in members:
        if member._has_missed_pass:  # the other ranks may have clipped the result since
            member._reducer.mark_local()
        try:
            member._reduce_once(place, for_step and member is caller)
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
    if not member._statistics.start(member._reducer, member.process_set):
        return _Flag.LACKS_STATISTICS
    return _Flag.HAS_STATISTICS | (_Flag.STALE_STATISTICS if member._statistics.is_stale else 0)


def _finish_statistics(member: Member, own: int, combined: int) -> None:
    """Ends the exchange if all ranks have started it. Otherwise it stays in flight."""
    if combined & (_Flag.BEFORE_STEP | _Flag.DIFFERENT) or not combined & _Flag.HAS_STATISTICS:
        return
    if combined & _Flag.LACKS_STATISTICS:
        lacking = _ranks_where(bool(own & _Flag.LACKS_STATISTICS), member.process_set)
        raise MismatchError(
            f"step(): the other ranks average running statistics, but there are none to average on "
            f"{lacking}. {MISMATCH_REMEDY}"
        )
    is_any_stale = bool(combined & _Flag.STALE_STATISTICS)
    member._statistics.finish(member._reducer, member.process_set, is_any_stale=is_any_stale)


def _after_shortage(members: list[Member], error: SharedOutOfMemoryError) -> Exception:
    """Discards the gradients of the round, and returns the error for the script."""
    for member in members:
        member._discard_gradients()
    error.__traceback__ = None  # its reference cycle would keep the autograd graph alive
    return error.for_script()


def _unmatched_pass_error(own: int, process_set: ProcessSet) -> UsageError:
    ahead = _ranks_where(bool(own & _Flag.IN_PASS), process_set)
    behind = _ranks_where(bool(own & _Flag.PAST_PASSES), process_set)
    return UsageError(
        f"backward(): this step has more backward passes on {ahead} than on {behind}, including "
        f"those that have raised an exception. {BACKWARD_PASS_REMEDY}"
    )


def _ranks_where(condition: bool, process_set: ProcessSet) -> str:
    own = [condition and rank == process_set.rank() for rank in range(len(process_set.ranks))]
    found = allreduce_max(own, process_set, f"{_NAME}.ranks")
    return ranks_text([rank for rank, holds in zip(process_set.ranks, found, strict=True) if holds])


def _after_join(set_id: int) -> None:
    _rounds_of(set_id).single_in = None  # this rank may have missed the round that changed it
    for member in _rounds_of(set_id).members.values():
        member._statistics.forget()  # the join has completed it
    _rounds_of(set_id).had_late_rank = False


after_join_hooks.append(_after_join)
