"""Interleaved measurement: each round times every peer once, so noise affects all peers alike."""

from __future__ import annotations

import statistics
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

from driver import PeerError, RunningPeer
from protocol import Burst, Case, Reply, bus_factor

# Target duration of one peer's measurement in a round. It is long enough to hide clock and
# scheduler noise, and short enough that a full comparison takes minutes.
ROUND_S = 0.06
MAX_SAMPLES = 40
# Ranks exit the barrier up to 50 µs apart, so a sample times many short calls together.
SHORT_US, SAMPLE_US = 90.0, 1000.0


def p90(times: Sequence[float]) -> float:
    """Returns the 90th percentile. Tail latency matters because ranks wait for the slowest."""
    return sorted(times)[len(times) * 9 // 10]


@dataclass(frozen=True)
class Participant:
    """A running peer and the workload that it is measured on."""

    peer: RunningPeer
    work: Case | Burst

    @property
    def name(self) -> str:
        """The peer's name."""
        return self.peer.peer.name


@dataclass
class Measurements:
    """The accumulated results of one participant."""

    medians_us: list[float] = field(default_factory=list)  # one per round
    all_us: list[float] = field(default_factory=list)
    wrong: int = 0
    error: str = ""

    def add(self, reply: Reply) -> None:
        """Adds the samples of one round."""
        self.medians_us.append(statistics.median(reply.times_us))
        self.all_us += reply.times_us
        self.wrong += reply.wrong

    @property
    def median_us(self) -> float:
        """The median of the per-round medians."""
        return statistics.median(self.medians_us)

    @property
    def p90_us(self) -> float:
        """The 90th percentile of all samples."""
        return p90(self.all_us)


@dataclass(frozen=True)
class Plan:
    """The number of samples per round and of calls per sample."""

    samples: int
    calls: int

    @classmethod
    def for_time(cls, call_us: float, round_s: float = ROUND_S) -> Plan:
        """Returns a plan that takes about ``round_s`` if one call takes ``call_us``."""
        call_us = max(call_us, 0.05)
        calls = min(200, round(SAMPLE_US / call_us)) if call_us < SHORT_US else 1
        samples = int(round_s * 1e6 / (calls * call_us))
        return cls(max(3, min(MAX_SAMPLES, samples)), calls)


def interleave(
    participants: Sequence[Participant], rounds: int, advance: Callable[[], None] = lambda: None
) -> dict[Participant, Measurements]:
    """Measures every participant once per round, after a calibration round that checks results.

    A participant that fails or does not support its workload is skipped in later rounds, and its
    ``error`` is set. ``advance`` is called after every round, including the calibration round.
    """
    results = {participant: Measurements() for participant in participants}
    plans: dict[Participant, Plan] = {}
    for round_index in range(rounds + 1):
        for participant, result in results.items():
            if result.error:
                continue
            try:
                if round_index == 0:
                    plans[participant] = _calibrate(participant, result)
                else:
                    plan = plans[participant]
                    request = participant.work.request(plan.samples, plan.calls, False)
                    _add_reply(result, participant.peer.send(request))
            except PeerError as error:
                result.error = str(error)
        advance()
    return results


def _add_reply(result: Measurements, reply: Reply) -> None:
    result.error = reply.error
    if not reply.error:
        result.add(reply)


def _calibrate(participant: Participant, result: Measurements) -> Plan:
    """Checks the result and returns a plan. Short calls are repeated to warm them up."""
    plan = Plan(2, 1)
    for trial in (plan, Plan(3, 20)):
        check = trial is plan and participant.name != "memory"
        reply = participant.peer.send(participant.work.request(trial.samples, trial.calls, check))
        result.error = reply.error
        if reply.error:
            return plan
        result.wrong += reply.wrong
        shortest = min(reply.times_us)
        if shortest > 1000:
            break
    return Plan.for_time(shortest)


def make_record(participant: Participant, result: Measurements) -> dict[str, Any]:
    """Returns the JSONL record: identifying keys and the nccl-tests columns. Times are in µs."""
    work, ranks = participant.work, participant.peer.ranks
    op = work.op if isinstance(work, Case) else f"burst.{work.name}"
    keys: dict[str, Any] = {
        "peer": participant.name,
        "mode": work.mode,
        "ranks": ranks,
        "op": op,
        "dtype": work.dtype if isinstance(work, Case) else "float32",
        "bytes": work.nbytes,
    }
    if result.error:
        return keys | {"refusal": result.error}
    algbw = work.nbytes / result.median_us / 1e3
    factor = 1.0 if participant.name == "memory" else bus_factor(op.partition(".")[0], ranks)
    return keys | {
        "time_us": round(result.median_us, 4),
        "min_us": round(min(result.all_us), 4),
        "p90_us": round(result.p90_us, 4),
        "rounds_us": [round(time, 4) for time in result.medians_us],
        "algbw_GBps": round(algbw, 5),
        "busbw_GBps": round(algbw * factor, 5),
        "wrong": result.wrong,
    }
