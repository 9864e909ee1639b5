"""Decides whether a job advances, from the times at which its ranks have completed calls.

hora does not see the steps of a program. A pause between two calls is normal if pauses of about
that length recur; csrc/hora/observe/call_history.h finds them.

Background threads are those that a Python program starts itself; the threads of autograd,
TensorFlow and hora count as the main thread. Their calls stop counting as progress when the main
thread pauses unusually long, provided that it has alternated with them twice and does not wait for
a thread's end or result. Without such alternation, a background thread may be the one that trains,
so the job counts as advancing. In a C++ program, the calls of all threads count.

Only hora's calls count as progress, not those of other backends or replays of CUDA graphs. A
transfer that hangs although all ranks respond looks like a long transfer.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from statistics import median_high
from typing import Literal

from hora._internal.message_text import ranks_text
from hora.diagnosis.call_site import place_of, waits_for_thread
from hora.diagnosis.collect import ABSENCES, RankReport
from hora.diagnosis.report import PAUSE_TOLERANCE, RecentPast, Report
from hora.diagnosis.waits import activity_of, awaited_operation

_MIN_PAUSE_S = 3.0  # a shorter pause is always normal
# A recurring pause that exceeds both limits is an evaluation or a checkpoint, not part of a step.
_MAX_STEP_PAUSE_S = 20.0
_MAX_STEP_PAUSE_CALLS = 100  # in units of the mean time between calls
_MIN_RATE_S = 0.5  # the shortest period that has a rate
_MIN_EARLIER_S = 5.0
_MIN_EARLIER_STEPS = 3
_MIN_CHANGE = 1.25  # the factor by which two rates must differ
_MAX_PLACES = 3
_MIN_TURNS = 2  # a main thread that only sets up the training thread does not alternate with it


@dataclass(frozen=True)
class Progress:
    """Whether a job advances. The fields are keys of ``hora status --json``."""

    # "paused": no call for longer than usual, but the run has had such a pause or has just begun.
    state: Literal["advancing", "paused", "stalled", "unknown"] = "unknown"
    idle_s: float | None = None  # since the last call of any of `idle_ranks`, or of any rank
    idle_ranks: list[int] = field(default_factory=list)  # without a call for longer than usual
    recent_s: float | None = None  # the length of the recent past
    calls_per_s: float | None = None  # of the typical rank, in the recent past
    earlier_calls_per_s: float | None = None

    @property
    def has_slowed(self) -> bool:
        """Whether the rate is significantly lower than earlier."""
        rate = self.calls_per_s
        earlier = self.earlier_calls_per_s
        return rate is not None and earlier is not None and rate * _MIN_CHANGE < earlier

    @property
    def is_quiet(self) -> bool:
        """Whether the last call was so long ago that the job may have stopped since."""
        return (self.idle_s or 0.0) > _MIN_PAUSE_S


def assess(
    entries: Sequence[RankReport], blocked: Collection[int], waiting: Collection[int]
) -> tuple[Progress, str]:
    """Returns the progress and its description.

    ``waiting`` ranks wait for a rank to arrive, and ``blocked`` ranks certainly cannot continue.
    """
    reports = {each.rank: each.report for each in entries if each.report}
    pasts = {rank: past for rank, report in reports.items() if (past := report.get("recent"))}
    if not pasts:  # no rank has answered, or the job runs an earlier version
        return Progress(), ""
    hidden = {each.rank: past for each in entries if (past := idle_main_thread(each, _MIN_TURNS))}
    pasts |= hidden
    usual_s = median_high(map(_usual_pause_s, pasts.values()))
    quiet_s = {r: max(past["idle_s"], _unusual_wait_s(reports[r])) for r, past in pasts.items()}
    idle = [
        rank
        for rank, past in pasts.items()
        if rank in blocked or quiet_s[rank] > _limit_s(max(usual_s, _usual_pause_s(past)))
    ]
    active = sorted(pasts.keys() - idle)
    typical = _typical([pasts[rank] for rank in active or idle])
    idle_s = min(quiet_s[rank] for rank in idle or active)
    excuse = _excuse([pasts[rank] for rank in idle], idle_s) if idle and not blocked else ""
    if idle and all(rank not in waiting and _has_arrived(reports[rank]) for rank in idle):
        excuse = "All ranks of each call have arrived and are transferring data."
    progress = Progress(
        "advancing" if not idle else "paused" if excuse else "stalled",
        idle_s,
        idle,
        typical["elapsed_s"],
        *_rates(typical),
    )
    if not idle:
        return progress, _describe_advance(progress, typical)
    # The remaining ranks may be about to exceed their limit too.
    if len(idle) >= len(active) and all(quiet_s[rank] > _MIN_PAUSE_S / 2 for rank in active):
        text = f"No call for {duration_text(min(quiet_s.values()))}; {describe_places(entries)}."
    else:
        others = set(active)
        places = describe_places([e for e in entries if e.rank not in others], is_job=False)
        text = (
            f"No call on {ranks_text(idle)} for {duration_text(idle_s)}, while other ranks make "
            f"calls; {places}."
        )
    if not hidden.keys().isdisjoint(idle):
        text += " The calls of background threads do not count."
    return progress, f"{text} {excuse}".rstrip()


def idle_main_thread(entry: RankReport, min_turns: int = 0) -> RecentPast | None:
    """Returns the main thread's calls if they have stopped, while background threads continue."""
    if not entry.report or not (main := entry.report.get("main_thread")):
        return None
    past = main["recent"]
    overall = entry.report["recent"]
    if main["turns"] < min_turns or waits_for_thread(entry.stack):
        return None
    is_hidden = overall is not None and overall["idle_s"] + _MIN_RATE_S < past["idle_s"]
    awaited = awaited_operation(entry.report)
    is_in_call = awaited is not None and awaited[0]["waiter"] == "main"  # see _unusual_wait_s
    is_idle = past["idle_s"] > _limit_s(_usual_pause_s(past))
    return past if is_hidden and is_idle and not is_in_call else None


def describe_places(entries: Sequence[RankReport], *, is_job: bool = True) -> str:
    """Returns a clause such as "rank 1 is in DataLoader, and rank 0 is in barrier #3"."""
    places: dict[tuple[int, str], list[int]] = defaultdict(list)
    for each in entries:
        if each.report is None:
            places[0, each.state].append(each.rank)
        elif activity := activity_of(each.report):
            places[2, f"in {activity}"].append(each.rank)
        else:
            place = place_of(each.stack)
            places[1, f"in {place}" if place else "outside hora"].append(each.rank)
    # The ranks that do not wait come first, because the others may wait for them.
    clauses = []
    ordered = sorted(places.items(), key=lambda item: (item[0][0], -len(item[1])))
    shown = ordered if len(ordered) <= _MAX_PLACES else ordered[: _MAX_PLACES - 1]
    for (order, place), ranks in shown:
        is_plural = len(ranks) > 1
        subject = "all ranks" if is_job and is_plural and len(places) == 1 else ranks_text(ranks)
        predicate = f"{'are' if is_plural else 'is'} {place}"
        clauses.append(f"{subject} {ABSENCES[place][is_plural] if order == 0 else predicate}")
    if rest := ordered[len(shown) :]:
        clauses.append(f"{sum(len(ranks) for _, ranks in rest)} ranks are elsewhere")
    return ", and ".join(filter(None, [", ".join(clauses[:-1]), clauses[-1]]))


def duration_text(seconds: float) -> str:
    """Returns a duration with a suitable unit, such as "25 s"."""
    if seconds < 1:
        return f"{1000 * seconds:.0f} ms"
    if seconds < 600:
        return f"{seconds:.1f} s" if seconds < 10 else f"{seconds:.0f} s"
    return f"{seconds / 60:.0f} min" if seconds < 7200 else f"{seconds / 3600:.1f} h"


def _limit_s(usual_s: float) -> float:
    return max(_MIN_PAUSE_S, PAUSE_TOLERANCE * usual_s)


def _usual_pause_s(past: RecentPast) -> float:
    """Returns the longest pause during which the job still counts as advancing."""
    mean_s = (past["elapsed_s"] - past["idle_s"]) / max(past["calls"], 1)
    return min(past["step_pause_s"], max(_MAX_STEP_PAUSE_S, _MAX_STEP_PAUSE_CALLS * mean_s))


def _unusual_wait_s(report: Report) -> float:
    """Returns the main thread's wait if it is unusually long. Other threads may make calls."""
    awaited = awaited_operation(report)
    # A rank in join takes part in the calls of the others.
    if awaited is None or awaited[0]["waiter"] != "main" or awaited[0]["kind"] == "join":
        return 0.0
    waited_s = awaited[0]["waited_s"]
    recent = awaited[1]["recent"]
    rows = recent["waited_for"] + recent["waited_for_messages"]
    usual_s = max((row["longest_s"] for row in rows), default=0.0)
    return waited_s if waited_s > _limit_s(usual_s) else 0.0


def _has_arrived(report: Report) -> bool:
    """Returns whether a rank that lacks no other rank is in a call that can move data."""
    if not activity_of(report) or (awaited := awaited_operation(report)) is None:
        return False
    # A direct call and a message move their data before they count as started.
    return awaited[0]["has_started"] or awaited[0]["call"] > 0 or awaited[0]["tag"] is not None


def _typical(pasts: Sequence[RecentPast]) -> RecentPast:
    return sorted(pasts, key=lambda past: _rates(past)[0] or 0.0)[len(pasts) // 2]


def _rates(past: RecentPast) -> tuple[float | None, float | None]:
    """Returns the recent and the earlier rate. Both cover the time from a call to a call."""
    recent_s = past["elapsed_s"] - past["idle_s"]
    earlier_s = past["earlier_s"]
    has_earlier = earlier_s >= max(_MIN_EARLIER_S, _MIN_EARLIER_STEPS * past["step_pause_s"])
    return (
        past["calls"] / recent_s if recent_s >= _MIN_RATE_S and past["calls"] else None,
        past["earlier_calls"] / earlier_s if has_earlier and past["earlier_calls"] else None,
    )


def _excuse(idle: Sequence[RecentPast], idle_s: float) -> str:
    """Returns a sentence that says why a long pause may be normal, or ""."""
    if all(past["earlier_s"] + past["elapsed_s"] - past["idle_s"] < _MIN_RATE_S for past in idle):
        return "This may be the setup or the first step."
    longest_s = median_high(past["longest_pause_of_run_s"] for past in idle)
    is_known = idle_s <= PAUSE_TOLERANCE * longest_s
    return f"An earlier pause ended after {duration_text(longest_s)}." if is_known else ""


def _describe_advance(progress: Progress, past: RecentPast) -> str:
    rate = progress.calls_per_s
    earlier = progress.earlier_calls_per_s
    if rate is None:
        return "The job has just started."
    text = f"The job advances at {_rate_text(rate)}"
    if earlier is not None:
        is_faster = rate > earlier * _MIN_CHANGE
        change = "down" if progress.has_slowed else "up" if is_faster else ""
        text += f", {change} from {_rate_text(earlier)} earlier" if change else ", as earlier"
    usual_s = past["step_pause_s"]
    longest_s = past["longest_pause_s"]
    if progress.is_quiet:
        return (
            f"{text}. Its last call was {duration_text(past['idle_s'])} ago, and its steps pause "
            f"for up to {duration_text(usual_s)}."
        )
    if progress.has_slowed and longest_s > _limit_s(usual_s):
        return f"{text}. That includes a pause of {duration_text(longest_s)}, which has ended."
    return f"{text}."


def _rate_text(per_s: float) -> str:
    unit, seconds = ("s", 1) if per_s >= 1 else ("min", 60) if per_s >= 1 / 60 else ("h", 3600)
    rate = per_s * seconds
    return f"{rate:.0f} calls/{unit}" if rate >= 10 else f"{rate:.1f} calls/{unit}"
