"""Finds in the ranks' reports the operation that each rank waits in, and the missing ranks."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

from hora.diagnosis.elastic_stalls import ARRIVAL
from hora.diagnosis.report import Group, Pending, Report, is_monitored_barrier, ranks_of

if TYPE_CHECKING:
    from hora.diagnosis.collect import RankReport

_MIN_WAIT_S = 0.1  # a rank in a shorter wait is making progress
_MIN_BACKGROUND_WAIT_S = 3.0  # a shorter wait must not hide the place of the main thread
_MAX_NAME = 80  # characters


@dataclass(frozen=True, eq=False)
class Operation:
    """A collective, which all of its waiting ranks share, or one rank's send or receive."""

    group: str
    name: str
    kind: str
    description: str  # all_reduce #3 in group '1' (tensor_group)
    is_torch: bool
    missing: frozenset[int]
    needs_any: bool  # a receive from any rank, which one of the missing ranks can complete


@dataclass(frozen=True)
class Wait:
    """One rank's wait for other ranks."""

    operation: Operation
    age_s: float
    blocks_main_thread: bool
    has_timed_out: bool


class _Member:
    """What one rank reports about one group."""

    def __init__(self, group: Group, with_timed_out: bool) -> None:
        self.group = group
        self.timed_out: list[Pending] = group["timed_out"] if with_timed_out else []
        self.pending: list[Pending] = [*self.timed_out, *group["pending"]]
        self.names = {each["name"] for each in self.pending}
        self.has_joined = any(each["kind"] == "join" for each in self.pending)

    def awaited(self) -> Iterator[tuple[bool, Pending]]:
        """Yields each operation that the rank waits for, after whether it has timed out."""
        for index, pending in enumerate(self.pending):
            has_timed_out = index < len(self.timed_out)
            # A background thread that waits for a message is usually a listener. The arrival of an
            # elastic call stays pending while the rank runs its reset callbacks.
            is_passive = _is_message(pending) or pending["name"] == ARRIVAL
            is_blocked = pending["waiter"] == "main" or (
                pending["waiter"] == "other" and (has_timed_out or not is_passive)
            )
            if is_blocked and (has_timed_out or pending["age_s"] >= _MIN_WAIT_S):
                yield has_timed_out, pending

    def lacks(self, pending: Pending, waiting: _Member, rank: int) -> bool:
        """Returns whether this member, ``rank``, has certainly not issued the collective."""
        if pending["call"]:
            return self.group["calls_issued"] < pending["call"]
        # A member that is ahead may already have completed the operation.
        is_ahead = self.group["calls"] > waiting.group["calls"]
        if is_ahead or self.has_joined or pending["name"] in self.names:
            return False
        is_complete = len(self.group["pending"]) >= self.group["pending_count"]
        return is_complete or any(begin <= rank < end for begin, end in pending["waiting_for"])


def find_waits(reports: Mapping[int, RankReport], with_timed_out: bool) -> dict[int, Wait]:
    """Returns the wait of each rank that is blocked by a missing rank."""
    members = {
        rank: {group["key"]: _Member(group, with_timed_out) for group in each.report["groups"]}
        for rank, each in reports.items()
        if each.report is not None
    }
    exited = {rank for rank, each in reports.items() if each.state == "exited"}
    operations: dict[object, Operation] = {}
    waits = {}
    for rank, groups in members.items():
        awaited = [(key, *each) for key, member in groups.items() for each in member.awaited()]
        awaited.sort(key=lambda each: (each[1], each[2]["waiter"] == "main", each[2]["age_s"]))
        if not awaited:
            continue
        key, has_timed_out, pending = awaited[-1]
        identity = (
            key,
            pending["call"] or pending["name"],
            rank if _is_message(pending) else groups[key].group["calls"],
            pending["has_started"],
        )
        if identity not in operations:
            missing = _missing_ranks(members, rank, key, pending)
            if has_timed_out:  # a rank may have exited because of the same timeout
                missing -= exited
            operations[identity] = _operation(groups[key].group, pending, missing)
        if operations[identity].missing:
            waits[rank] = Wait(
                operations[identity], pending["age_s"], pending["waiter"] == "main", has_timed_out
            )
    return waits


def awaited_operation(report: Report) -> tuple[Pending, Group] | None:
    """Returns the operation of the main thread, or else the oldest that any thread waits for."""
    awaited = [(p, group) for group in report["groups"] for p in group["pending"] if p["waiter"]]
    return max(
        awaited, key=lambda each: (each[0]["waiter"] == "main", each[0]["age_s"]), default=None
    )


def activity_of(report: Report) -> str:
    """Returns the name of the operation that blocks the rank, or "" if there is none."""
    awaited = awaited_operation(report)
    if awaited is None or (awaited[0]["waiter"] != "main" and _is_message(awaited[0])):
        return ""
    is_brief = awaited[0]["waiter"] != "main" and awaited[0]["age_s"] < _MIN_BACKGROUND_WAIT_S
    return "" if is_brief and report.get("main_thread") else _describe(awaited[0])


def _group_text(group: Group) -> str:
    """Returns "group '1' (tensor_group)" or "process set 2", and "" for the global process set."""
    if group["process_set"] is not None:
        return f"process set {group['process_set']}" if group["process_set"] else ""
    description = "" if group["desc"] in ("", "undefined") else f" ({_shortened(group['desc'])})"
    return f"group '{_shortened(group['name'])}'{description}"


def _missing_ranks(
    members: Mapping[int, Mapping[str, _Member]], rank: int, key: str, pending: Pending
) -> frozenset[int]:
    """A rank without a report counts as missing, even after the transfer has started."""
    waiting = members[rank][key]
    peers = ranks_of(waiting.group) if pending["peer"] is None else [pending["peer"]]
    peers = [peer for peer in peers if peer != rank]
    absent = [peer for peer in peers if peer not in members]
    if pending["has_started"]:
        return frozenset(absent)
    present = [(peer, members[peer].get(key)) for peer in peers if peer in members]
    if not _is_message(pending):
        late = [p for p, member in present if not member or member.lacks(pending, waiting, p)]
        return frozenset(absent + late)
    if any(member and _matches(pending, rank, member) for _, member in present):
        return frozenset()
    return frozenset(peers)


def _matches(message: Pending, rank: int, peer: _Member) -> bool:
    """Returns whether ``peer`` has posted the other side of the send or receive of ``rank``."""
    return any(
        _is_message(each)
        and each["kind"] != message["kind"]
        and each["tag"] == message["tag"]
        and each["peer"] in (rank, None)
        for each in peer.pending
    )


def _operation(group: Group, pending: Pending, missing: frozenset[int]) -> Operation:
    name = pending["name"]
    kind = pending["kind"]
    description = _describe(pending)
    if where := _group_text(group):
        description += f" in {where}"
    is_torch = group["process_set"] is None
    needs_any = kind == "recv" and pending["peer"] is None
    return Operation(group["key"], name, kind, description, is_torch, missing, needs_any)


def _describe(pending: Pending) -> str:
    name = pending["name"]
    kind = pending["kind"]
    if is_monitored_barrier(pending):
        return "monitored_barrier"
    if _is_message(pending):
        return f"{kind} with tag {pending['tag']}" if pending["tag"] else kind
    if kind == "gpu":
        return f"an {name}"
    if pending["call"] or kind == "join":
        return name if pending["call"] else kind
    return f"{kind} '{_shortened(name)}'"


def _is_message(pending: Pending) -> bool:
    return pending["kind"] in ("send", "recv")


def _shortened(text: str) -> str:
    return text if len(text) <= _MAX_NAME else f"{text[:_MAX_NAME]}…"
