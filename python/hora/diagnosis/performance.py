"""Finds the late ranks and the slow links of a job, from the reports of its ranks.

A rank that arrives last is not always the cause of a delay: it may have waited for another rank,
or for a slow link. It has then been blocked about as long as the ranks that waited for it. The cost
of a late rank is therefore limited by how much *less* it was blocked than those ranks. The ranks
of one host also count together.

A link is slow if it has less than a third of the typical host's rate. The receiver measures the
rate, so a late sender does not count. The cost of a cause omits its longest single wait.
The comparison misses equally slow links and constant latency, and does not cover messages below
2 KiB or the data of Gloo, MPI and NCCL. A thread that always waits in ``recv`` makes its rank look
blocked.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from statistics import fmean, median, median_high, median_low
from typing import NamedTuple

from hora._internal.message_text import ranks_text
from hora.diagnosis.report import PAUSE_TOLERANCE, Report

_MIN_SHARE = 0.1  # of the period
_MIN_WAITING_SHARE = 0.25  # of the typical rank's time, if no rank is the cause
_MIN_TRANSFER_SHARE = 0.5
_MIN_COST_S = 0.5
_MIN_LONG_WAIT_S = 3.0
_MIN_CALLS = 5
_SLOWER_BY = 3.0  # the factor by which a slow link is slower than the others
_MIN_MESSAGE_BYTES = 2048  # the time of smaller messages depends on the CPU, not on the link
_DOMINANT = 0.7  # a rank that has this share of its host's cost is named instead
_MAX_SUSPECTS = 8  # limits the time of the analysis in a large job
_MESSAGES = ""  # in place of a group's key, for sends and receives
_AUTO_SHARES_REMEDY = 'Pass shares="auto" to hvd.data_parallel to give slow ranks less work.'


@dataclass(frozen=True)
class Conclusion:
    """What delays a job. ``findings`` has a sentence per cause, the most costly first."""

    slowest_rank: int | None = None
    slow_hosts: tuple[str, ...] = ()  # a host with a slow link, or both ends of a slow link
    findings: tuple[str, ...] = ()


def shares(report: Report) -> tuple[float, float, float]:
    """Returns the fractions of its time that a rank has spent computing, waiting, transferring."""
    if report["elapsed_s"] <= 0:
        return 1.0, 0.0, 0.0
    waiting = report["waiting_s"] / report["elapsed_s"]
    transferring = report["transferring_s"] / report["elapsed_s"]
    return max(0.0, 1 - waiting - transferring), waiting, transferring


def analyze(reports: Iterable[Report], period: str = "the run") -> Conclusion:
    """Returns what has cost the job more than 10 % of ``period``. Reports may be missing."""
    job = _Job(reports, period)
    if len(job.hosts) < 2:
        return Conclusion()
    late = sorted(_late_ranks(job), reverse=True)
    if late and job.has_fixed_shares:
        late[0] = late[0]._replace(text=f"{late[0].text} {_AUTO_SHARES_REMEDY}")
    links = _slow_link(job)
    findings = sorted(late + links, reverse=True)
    return Conclusion(
        slowest_rank=late[0].rank if late else None,
        slow_hosts=links[0].hosts if links else (),
        findings=tuple(finding.text for finding in findings),
    )


def describe_blocked_time(reports: Iterable[Report], period: str) -> str:
    """Explains much waiting or transferring for which ``analyze`` finds no cause, or returns ""."""
    job = _Job(reports, period)
    waiting_s = median_low(job.recurring_wait_s.values() or [0.0])
    # Long transfers end at different times on the ranks, which then wait in their next call.
    is_transferring = 2 * job.transferring_s > waiting_s
    blocked_s = job.transferring_s + waiting_s
    if is_transferring and job.is_significant(blocked_s, _MIN_TRANSFER_SHARE):
        return f"Communication has taken {job.describe_cost(blocked_s)}."
    if is_transferring or not job.is_significant(waiting_s, _MIN_WAITING_SHARE):
        return _describe_waiting_minority(job, blocked_s)
    share = f"{100 * waiting_s / job.elapsed_s:.0f} % of {period}"
    waits = [(key, each) for late in job.waits.values() for (key, _), each in late.items()]
    in_messages_s = sum(each.seconds for key, each in waits if key == _MESSAGES)
    if in_messages_s > _MIN_WAITING_SHARE * sum(each.seconds for _, each in waits):
        return (
            f"The ranks wait for {share}, with much of it in send and recv, and no rank is the "
            "cause. That is normal in a pipeline."
        )
    if busy := [rank for rank, own_s in job.recurring_wait_s.items() if own_s < waiting_s / 2]:
        return f"Most ranks wait for {share}, but not {ranks_text(busy)}: the work is uneven."
    return (
        f"All ranks wait, typically for {share}, and the last rank varies: "
        "the step times are uneven. Look for batches of different cost, garbage collection and "
        "shared cores."
    )


def _describe_waiting_minority(job: _Job, typical_s: float) -> str:
    """Names the ranks that wait much longer in collectives than the typical rank is blocked."""
    waiting_s = dict(job.recurring_wait_s)
    for by_waiter in job.waits.values():
        for (key, rank), each in by_waiter.items():
            waiting_s[rank] -= each.seconds if key == _MESSAGES else 0.0  # a server is often idle
    fast = [
        r for r, s in waiting_s.items() if job.is_significant(s - typical_s, _MIN_WAITING_SHARE)
    ]
    if not fast:
        return ""
    share = 100 * median(waiting_s[rank] for rank in fast) / job.elapsed_s
    verb = "waits" if len(fast) == 1 else "wait"
    return (
        f"{ranks_text(fast).capitalize()} {verb} for {share:.0f} % of "
        f"{job.period}, but not {ranks_text(sorted(waiting_s.keys() - fast))}: the work is uneven."
    )


def describe_long_wait(reports: Iterable[Report]) -> str:
    """Names the rank that has caused one long wait, such as for a checkpoint, or returns ""."""
    job = _Job(reports, "")
    # The wait counts only as far as the late rank was not blocked itself.
    waits = (
        (min(each.longest_s, job.blocked_s[waiter] - job.blocked_s[late]), late)
        for late, by_waiter in job.waits.items()
        for (_, waiter), each in by_waiter.items()
        if late in job.hosts and each.longest_s > PAUSE_TOLERANCE * job.step_s[waiter]
    )
    wait_s, rank = max(waits, default=(0.0, -1))
    if wait_s < _MIN_LONG_WAIT_S or not job.is_significant(wait_s):
        return ""
    return f"Rank {rank} on {job.hosts[rank]} kept other ranks waiting once, for {wait_s:.0f} s."


class _Finding(NamedTuple):
    cost_s: float
    text: str
    rank: int = -1
    hosts: tuple[str, ...] = ()


@dataclass
class _Waits:
    """The waits of one rank for some others, in one group."""

    count: int = 0
    seconds: float = 0.0
    longest_s: float = 0.0

    def add(self, other: _Waits) -> None:
        self.count += other.count
        self.seconds += other.seconds
        self.longest_s = max(self.longest_s, other.longest_s)


@dataclass
class _Traffic:
    """The data that one rank has received from another."""

    sender: str
    receiver: str
    bytes: int
    seconds: float


class _Job:
    """The figures of all reports, indexed for the analysis."""

    def __init__(self, all_reports: Iterable[Report], period: str) -> None:
        reports = [report for report in all_reports if report["rank"] >= 0]
        self.period = period
        self.hosts = {report["rank"]: report["host"] for report in reports}
        self.has_fixed_shares = any(report.get("has_fixed_shares") for report in reports)
        self.elapsed_s = median([report["elapsed_s"] for report in reports] or [0.0])
        self.transferring_s = median([report["transferring_s"] for report in reports] or [0.0])
        self.blocked_s: dict[int, float] = {}
        self.recurring_s: dict[int, float] = {}  # without the longest and the present wait
        self.recurring_wait_s: dict[int, float] = {}  # also without the transfers
        self.usual_s: dict[int, float] = {}  # without those two waits only if they exceed a step
        self.step_s: dict[int, float] = {}  # the longest pause that recurs
        # By group, and then by each member that has reported.
        self.calls: dict[str, dict[int, int]] = defaultdict(dict)
        # By the rank that was late, and then by the group and the rank that waited.
        self.waits: dict[int, dict[tuple[str, int], _Waits]] = defaultdict(
            lambda: defaultdict(_Waits)
        )
        self.traffic: list[_Traffic] = []
        for report in reports:
            self._add(report)

    def _add(self, report: Report) -> None:
        rank = report["rank"]
        longest_s = 0.0
        present_s = 0.0
        # The recent past of each rank begins with one of its own calls.
        scale = self.elapsed_s / report["elapsed_s"] if report["elapsed_s"] > 0 else 1.0
        for group in report["groups"]:
            self.calls[group["key"]][rank] = group["calls"]
            tables = (group["key"], group["waited_for"]), (_MESSAGES, group["waited_for_messages"])
            for key, rows in tables:
                for row in rows:
                    waits = _Waits(row["count"], scale * row["seconds"], scale * row["longest_s"])
                    self.waits[row["rank"]][key, rank].add(waits)
                    longest_s = max(longest_s, waits.longest_s)
            awaited = [scale * each["age_s"] for each in group["pending"] if each["waiter"]]
            present_s = max([present_s, *awaited])
        self.blocked_s[rank] = scale * (report["waiting_s"] + report["transferring_s"])
        self.recurring_s[rank] = max(0.0, self.blocked_s[rank] - longest_s - present_s)
        step_s = scale * past["step_pause_s"] if (past := report.get("recent")) else 0.0
        self.step_s[rank] = step_s
        unusual_s = sum(each for each in (longest_s, present_s) if each > PAUSE_TOLERANCE * step_s)
        self.usual_s[rank] = max(0.0, self.blocked_s[rank] - unusual_s)
        self.recurring_wait_s[rank] = max(0.0, scale * report["waiting_s"] - longest_s - present_s)
        self.traffic += [
            _Traffic(link["host"], report["host"], link["bytes"], link["seconds"])
            for link in report["links"]
            if link["bytes"] >= _MIN_MESSAGE_BYTES * link["messages"] and link["seconds"] > 0
        ]

    def is_significant(self, cost_s: float, share: float = _MIN_SHARE) -> bool:
        return cost_s >= _MIN_COST_S and cost_s > share * self.elapsed_s

    def describe_cost(self, cost_s: float) -> str:
        seconds = f"{cost_s:.0f}" if cost_s >= 10 else f"{cost_s:.1f}"
        return f"{seconds} s ({100 * min(1.0, cost_s / self.elapsed_s):.0f} % of {self.period})"


# --- Late ranks ----------------------------------------------------------------------------------


class _Delay(NamedTuple):
    cost_s: float
    share_of_calls: float | None  # None if the delay is mostly in sends and receives


def _late_ranks(job: _Job) -> Iterator[_Finding]:
    """Yields the late ranks. The ranks of a slow host take turns, so they count together."""
    by_host = defaultdict(list)
    for rank, host in sorted(job.hosts.items()):
        by_host[host].append(rank)
    for host, ranks in by_host.items():
        delays = {rank: _delay(job, [rank]) for rank in ranks}
        slowest = max(ranks, key=lambda rank: (delays[rank].cost_s, -job.blocked_s[rank]))
        together = _delay(job, ranks) if len(ranks) > 1 else delays[slowest]
        if delays[slowest].cost_s < _DOMINANT * together.cost_s:
            yield _late_finding(job, f"The {len(ranks)} ranks on {host}", "have", together, slowest)
            continue
        for rank, delay in delays.items():
            if delay.cost_s > 0:
                yield _late_finding(job, f"Rank {rank} on {host}", "has", delay, rank)


def _late_finding(job: _Job, subject: str, has: str, delay: _Delay, rank: int) -> _Finding:
    fault = "kept other ranks waiting in send and recv"
    if delay.share_of_calls is not None:
        fault = f"arrived last in {100 * delay.share_of_calls:.0f} % of the calls"
    text = f"{subject} {fault} and {has} cost {job.describe_cost(delay.cost_s)}."
    return _Finding(delay.cost_s, text, rank)


def _delay(job: _Job, late: list[int]) -> _Delay:
    """Returns the delay that the ranks cause together. Its cost is zero unless it is significant.

    A single long wait, as at the start or for a checkpoint, does not make a delay significant.
    """
    waits: dict[str, dict[int, _Waits]] = defaultdict(lambda: defaultdict(_Waits))
    for rank in late:
        for (key, waiter), each in job.waits.get(rank, {}).items():
            if waiter not in late:
                waits[key][waiter].add(each)
    recurring_s = _cost(job, late, waits, is_recurring=True)[0]
    if not job.is_significant(recurring_s):
        return _Delay(0.0, None)
    cost_s, key = max(_cost(job, late, waits, False), _cost(job, late, waits, True))
    if key == _MESSAGES:
        return _Delay(cost_s, None)
    calls = job.calls[key]
    return _Delay(cost_s, median(w.count / max(calls[r], w.count) for r, w in waits[key].items()))


def _cost(
    job: _Job, late: list[int], waits: dict[str, dict[int, _Waits]], is_recurring: bool
) -> tuple[float, str]:
    """Returns the time that the job has lost to ``late``, and the group that has lost most."""
    blocked_s = job.recurring_s if is_recurring else job.blocked_s
    # In a few long steps, a rank would look busy without its longest wait.
    own_s = fmean((job.usual_s if is_recurring else job.blocked_s)[rank] for rank in late)
    costs = {_MESSAGES: 0.0}
    limit_s = 0.0
    for key, by_waiter in waits.items():
        lost = [
            min(each.seconds - (each.longest_s if is_recurring else 0), blocked_s[waiter] - own_s)
            for waiter, each in by_waiter.items()
            if each.count >= _MIN_CALLS
        ]
        if max(lost, default=0.0) <= 0:
            continue
        limit_s = max(limit_s, *(blocked_s[waiter] - own_s for waiter in by_waiter))
        # The medians keep a mostly idle rank, such as a coordinator, from blaming the others.
        if key == _MESSAGES:
            typical_s = median_high(s for rank, s in blocked_s.items() if rank not in late)
            costs[key] = max(0.0, min(max(lost), typical_s - own_s))
        else:
            others = len(job.calls[key].keys() - late)
            costs[key] = max(0.0, median_low(lost + [0.0] * (others - len(lost))))
    return min(sum(costs.values()), limit_s), max(costs, key=costs.__getitem__)


# --- Slow links ----------------------------------------------------------------------------------


class _Direction(NamedTuple):
    """The traffic that a host sends, or that it receives."""

    host: str
    is_outgoing: bool


def _slow_link(job: _Job) -> list[_Finding]:
    """Returns the most costly host or link that is much slower than the others, if there is one."""
    directions: dict[_Direction, list[_Traffic]] = defaultdict(list)
    for each in job.traffic:
        directions[_Direction(each.sender, True)].append(each)
        directions[_Direction(each.receiver, False)].append(each)
    # A slow host also lowers the rates of its peers, but it has the most time in transfers.
    suspects = sorted(directions, key=lambda each: -sum(t.seconds for t in directions[each]))
    findings = (_link_finding(job, suspect, directions) for suspect in suspects[:_MAX_SUSPECTS])
    return [finding for finding in findings if finding][:1]


def _rate(traffic: list[_Traffic], without: str | None = None) -> float | None:
    """Returns a host's bytes per second, as if all of its transfers had run at the same time.

    The time of the transfers with the host ``without`` does not count.
    """
    times_s = [each.seconds for each in traffic if without not in (each.sender, each.receiver)]
    return sum(each.bytes for each in traffic) / max(times_s) if times_s else None


def _link_finding(
    job: _Job, suspect: _Direction, directions: dict[_Direction, list[_Traffic]]
) -> _Finding | None:
    host, is_outgoing = suspect
    traffic = directions[suspect]
    rates = [_rate(t, host) for each, t in directions.items() if each.is_outgoing == is_outgoing]
    if len({each.host for each in directions}) == 2:  # only the two directions can be compared
        rates = [_rate(directions.get(_Direction(host, not is_outgoing), []))]
    rate = _rate(traffic) or 0.0
    usual = median([each for each in rates if each] or [0.0])
    if rate * _SLOWER_BY >= usual:
        return None
    by_peer: dict[str, float] = defaultdict(float)
    for each in traffic:
        by_peer[each.receiver if is_outgoing else each.sender] += each.seconds
    # A transfer that overlaps with computation costs nothing.
    lost_s = sum(by_peer.values()) * (1 - rate / usual)
    cost_s = min(lost_s, job.transferring_s)
    if not job.is_significant(cost_s):
        return None
    peer = max(by_peer, key=by_peer.__getitem__)
    hosts: tuple[str, ...] = (host,)
    subject = f"The link of {host} {'sends' if is_outgoing else 'receives'}"
    if by_peer[peer] > 0.9 * sum(by_peer.values()):
        hosts = (host, peer) if is_outgoing else (peer, host)
        subject = f"The link from {hosts[0]} to {hosts[1]} carries"
    text = (
        f"{subject} {_describe_rate(rate)}, while other links reach {_describe_rate(usual)}, "
        f"and has cost {job.describe_cost(cost_s)}."
    )
    return _Finding(cost_s, text, hosts=hosts)


def _describe_rate(bytes_per_s: float) -> str:
    mbit = bytes_per_s * 8e-6
    return f"{mbit / 1000:.1f} Gbit/s" if mbit >= 1000 else f"{mbit:.3g} Mbit/s"
