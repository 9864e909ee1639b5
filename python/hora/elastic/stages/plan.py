"""Decides how the ranks that are in an earlier stage catch up with the others.

This is a pure function of data that all ranks have, so all ranks reach the same result.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from hora.elastic.stages.log import Call, Record
from hora.errors import UsageError


class Report(NamedTuple):
    """What one rank knows about the stages."""

    call: Call  # the call that the process is making
    logged: Call | None  # the last call in its log, which may be that of an earlier process
    record: Record | None  # its record of the earliest stage that any process is in
    is_stale: bool  # its state lacks the result of an earlier stage


class Skip(NamedTuple):
    """The rank returns from its call with a record."""

    holder: int
    record: Record
    needs_state: bool  # the job's current stage has another state, so no commit replaces this one


class Jump(NamedTuple):
    """The rank continues in the job's current stage, and never makes the calls in between."""

    call: Call
    warning: str


def plan_catch_up(reports: Sequence[Report]) -> dict[int, Skip | Jump]:
    """Returns the step of each rank in the earliest stage. Raises ``UsageError`` if it has none."""
    earliest = min(report.call.stage for report in reports)
    behind = [rank for rank, report in enumerate(reports) if report.call.stage == earliest]
    return {rank: _plan(rank, reports) for rank in behind}


def _plan(rank: int, reports: Sequence[Report]) -> Skip | Jump:
    own = reports[rank].call
    calls = [item for report in reports for item in (report.call, report.logged) if item]
    current = max(calls, key=lambda call: call.stage)
    held = {holder: report.record for holder, report in enumerate(reports) if report.record}
    # Arguments may depend on the rank, so it suffices that one rank has made this call.
    made = {record.signature for record in held.values()}
    logged = (report.logged for report in reports if report.logged)
    made |= {call.signature for call in logged if call.stage == own.stage}
    if made and own.signature not in made and not reports[rank].is_stale:
        if (own.signature, own.counters) == (current.signature, current.counters):
            return Jump(current, "")  # the script omits finished stages by itself
        reason = (
            f"the job's call was {min(made)}. Make the same calls in every process, with the same "
            "numbers and strings as arguments and loop variables"
        )
        raise _error(rank, own, current, reason)
    is_alone = any(report.call.stage != own.stage for report in reports)
    reasons = [call.obstacle for call in calls if is_alone and call.obstacle_stage > own.stage]
    if not (reasons or held):
        reasons.append("that call has raised an exception, or all ranks with its result were lost")
    if not reasons:
        holder = max(held, key=lambda item: _preference(held[item], item, rank))
        record = held[holder]
        needs_state = current.state_since > own.stage
        if not (record.result_error or (record.state_error and needs_state)):
            return Skip(holder, record, needs_state)
        reasons.append(record.result_error or record.state_error)
    if current.repeats_since > own.stage:
        raise _error(rank, own, current, reasons[0])
    warning = (
        f"hvd.elastic.run: rank {rank} continues in call {current.stage + 1}, but its script "
        f"counts that as call {own.stage + 1}. The result is right only if the state decides how "
        f"often the script calls {own.signature}. The rank cannot replay the calls: {reasons[0]}"
    )
    return Jump(current, warning)


def _preference(record: Record, holder: int, rank: int) -> tuple[bool, ...]:
    return not record.result_error, not record.state_error, record.rank == rank, holder == rank


def _error(rank: int, own: Call, current: Call, reason: str) -> UsageError:
    return UsageError(
        f"hvd.elastic.run: the job is in call {current.stage + 1}, {current.signature}, and rank "
        f"{rank} cannot get there from call {own.stage + 1}, {own.signature}: {reason}"
    )
