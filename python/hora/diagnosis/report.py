"""The report of one rank: its groups, their pending operations, and where its time has gone.

All ranks are global ranks. A blocked thread is *waiting* until the last rank has arrived, and
*transferring* afterwards. The remaining time counts as *computing*.
"""

from __future__ import annotations

import json
from typing import Literal, TypedDict, cast

from hora import _core

MONITORED_BARRIER_TAG = -(2**31)  # see hora.torch.distributed.p2p
PAUSE_TOLERANCE = 1.5  # the factor by which a normal pause may exceed the earlier ones

Ranges = list[list[int]]  # half-open ranges of ranks: [[0, 2], [5, 6]] means 0, 1 and 5


class Pending(TypedDict):
    """An operation that has not completed."""

    name: str  # a tensor's name, "all_reduce #17" or "recv from rank 3, tag 0"
    kind: str  # "allreduce", "join", "send", "recv", ...; "gpu" for a stall of enqueued operations
    call: int  # the number of a torch.distributed collective, otherwise 0
    age_s: float
    # "main" while the main thread waits for it, otherwise "other" once any thread has waited.
    waiter: Literal["main", "other"] | None
    waited_s: float  # since a thread began to wait for it
    has_started: bool  # all ranks have arrived
    waiting_for: Ranges  # for a collective, known only after a stall warning
    peer: int | None  # of a send or recv; None for any rank
    tag: int | None


class Waits(TypedDict):
    """The operations for which one rank arrived last, and this rank's waits in them."""

    rank: int
    count: int
    seconds: float
    longest_s: float


class RecentWaits(TypedDict):
    """The figures of a group that have the same names, for the recent past."""

    calls: int
    waited_for: list[Waits]
    waited_for_messages: list[Waits]


class Group(TypedDict):
    """A process set or a ``torch.distributed`` group."""

    key: str  # equal on all members
    name: str  # group_name, or "process set 0"
    desc: str  # group_desc
    process_set: int | None
    ranks: Ranges
    calls_issued: int  # the torch.distributed collectives that this rank has called
    has_failed: bool
    pending_count: int
    pending: list[Pending]  # the oldest ones, a join, and those that a thread waits for
    timed_out: list[Pending]  # the operations that a timeout has ended in the last few seconds
    calls: int  # the collectives for which all ranks have arrived
    waiting_s: float
    transferring_s: float
    waited_for: list[Waits]  # collectives, the longest total first
    waited_for_messages: list[Waits]  # sends and receives
    recent: RecentWaits
    gpu_backend: str  # the route of GPU tensors and the reason for it; empty before the first one


class Link(TypedDict):
    """The data that this rank has received from a rank on another host."""

    rank: int
    host: str
    messages: int
    bytes: int
    seconds: float  # during which at least one message was on its way
    recent: tuple[int, int, float]  # the messages, bytes and seconds of the recent past


class Rack(TypedDict):
    """The rack of a rank's host."""

    number: int
    label: str | None  # None if the racks were measured


class RecentPast(TypedDict):
    """The last 30 s or the last ten steps, whichever is longer. It begins with a call.

    A call counts when all ranks have arrived. A pause is the time between two calls.
    """

    elapsed_s: float
    waiting_s: float
    transferring_s: float
    calls: int
    earlier_calls: int
    earlier_s: float  # from the first call to the recent past
    idle_s: float  # since the last call
    step_pause_s: float  # the longest pause that recurs, or 0 if all pauses are insignificant
    longest_pause_s: float
    longest_pause_of_run_s: float


class MainThread(TypedDict):
    """The calls of all threads but the program's background threads, counted at submission."""

    turns: int  # the calls that have followed one of a background thread
    recent: RecentPast  # without blocked times


class Report(TypedDict):
    """The report of one rank. The times start when the first of its present groups formed."""

    rank: int  # -1 if the process has no group
    size: int
    host: str
    pid: int
    elapsed_s: float
    # These two divide the time in which any thread was blocked, including the present wait.
    waiting_s: float
    transferring_s: float
    is_blocked: bool
    # These two never decrease. They sum the finished waits of all threads.
    total_wait_s: float
    total_transfer_s: float
    groups: list[Group]
    links: list[Link]
    rack: Rack | None  # None if the job has one rack
    main_thread: MainThread | None  # None unless a background thread has made calls too
    has_fixed_shares: bool  # the script uses data_parallel without shares="auto"
    recent: RecentPast | None  # None if the process has no group


def own_report(*, is_complete: bool = False) -> Report:
    """Returns this rank's report. By default, each list of ``Waits`` has at most 16 ranks."""
    report: Report = json.loads(_core.rank_report(is_complete))
    return report


def recent_part(report: Report) -> Report:
    """Returns the report as if the run had begun with the recent past."""
    if not (past := report.get("recent")):  # the job may run an earlier version
        return report
    part = report.copy()
    part["elapsed_s"] = past["elapsed_s"]
    part["waiting_s"] = past["waiting_s"]
    part["transferring_s"] = past["transferring_s"]
    part["groups"] = [cast(Group, {**group, **group["recent"]}) for group in report["groups"]]
    part["links"] = [link.copy() for link in report["links"]]
    for link in part["links"]:
        link["messages"], link["bytes"], link["seconds"] = link["recent"]
    return part


def is_monitored_barrier(pending: Pending) -> bool:
    """Returns whether the operation is one of the messages of ``monitored_barrier``."""
    return pending["tag"] == MONITORED_BARRIER_TAG


def ranks_of(group: Group) -> list[int]:
    """Returns the group's members, in group order."""
    return [rank for begin, end in group["ranks"] for rank in range(begin, end)]
