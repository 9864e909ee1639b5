"""The ranks share one collection of reports. The arbiter and the clock are fakes."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
from hora.diagnosis import explanations
from hora.frameworks.gradients import _explaining_errors
from test_wait_graph import group, job, recv

pytestmark = pytest.mark.torch_independent

SIZE = 1000


class Job:
    """A pipeline in which every rank has timed out in a receive from the next one."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        ranks = range(SIZE)
        groups = [group("a\x1b", ranks, timed_out=[recv(rank + 1)]) for rank in ranks[:-1]]
        self.reports = job(*groups, "stopped")
        self.values: dict[tuple[int, str], str] = {}
        self.silent: set[int] = set()
        self.now = 0.0
        self.rank = self.collections = self.bytes = 0
        clock = SimpleNamespace(monotonic=lambda: self.now, sleep=self.sleep)
        core = SimpleNamespace(status_setdefault=self.setdefault)
        monkeypatch.setattr(explanations, "time", clock)
        monkeypatch.setattr(explanations, "_core", core)
        monkeypatch.setattr(explanations, "collect_reports", self.collect)
        monkeypatch.setattr(explanations, "own_report", self.own_report)
        monkeypatch.setattr(explanations, "_last_timeout", None)

    def sleep(self, seconds: float) -> None:
        self.now += seconds

    def own_report(self) -> dict[str, Any]:
        return {"rank": self.rank, "size": SIZE, **(self.reports[self.rank].report or {})}

    def collect(self, timeout_s: float, stacks: bool) -> Any:
        self.collections += 1
        return self.reports

    def setdefault(self, rank: int, key: str, value: str, ttl_s: float, timeout_s: float) -> Any:
        if rank in self.silent:
            return self.sleep(timeout_s)
        if value:
            self.values.setdefault((rank, key), value)
        self.bytes = max(self.bytes, len(self.values.get((rank, key), "")))
        return self.values.get((rank, key), "")

    def timeout_of(self, rank: int) -> str:
        self.rank = rank
        return explanations.explain_timeout("timed out")


@pytest.fixture
def pipeline(monkeypatch: pytest.MonkeyPatch) -> Job:
    return Job(monkeypatch)


@pytest.mark.parametrize("silent", [set(), {0}])
def test_1000_timeouts_share_one_collection(pipeline: Job, silent: set[int]) -> None:
    pipeline.silent = silent
    for rank in range(1, SIZE - 1):
        message = pipeline.timeout_of(rank)
        assert message.startswith(f"timed out. Rank {rank} waits for rank {rank + 1} in recv in ")
        assert message.endswith("Rank 999 on h is stopped by a signal or a debugger.")
        assert message.isprintable()
    assert pipeline.collections == 1
    assert pipeline.bytes < 16_000


def test_a_job_warns_once_about_a_cause(pipeline: Job) -> None:
    warnings = []
    for pipeline.rank in range(0, SIZE - 1, 50):
        warnings.append(explanations.explain_stall("stalled", str(pipeline.rank), "advice", False))
    assert warnings[0].endswith("is stopped by a signal or a debugger.")
    assert not any(warnings[1:])


def test_a_name_in_a_warning_cannot_control_the_terminal(pipeline: Job) -> None:
    warning = explanations.explain_stall("'x\x1b[2J' has waited", "cause", "advice", False)
    assert warning.startswith(r"'x\x1b[2J' has waited")


def test_an_explanation_of_an_earlier_wait_is_not_used(pipeline: Job) -> None:
    pipeline.timeout_of(1)
    pipeline.reports[5].report["groups"][0]["timed_out"] = [recv(999)]
    assert "Rank 5 waits for rank 999" in pipeline.timeout_of(5)


def test_a_timeout_is_raised_promptly_without_an_arbiter(pipeline: Job) -> None:
    pipeline.silent = set(range(SIZE))
    assert pipeline.timeout_of(1) == "timed out"
    assert pipeline.now < 1
    assert pipeline.collections == 0


def test_a_timeout_is_raised_promptly_if_the_collector_has_died(pipeline: Job) -> None:
    pipeline.values[0, "collection "] = "token of another rank"
    assert pipeline.timeout_of(1) == "timed out"
    assert pipeline.now < 2.1


def test_advice_after_a_shutdown_does_not_depend_on_the_name_of_the_operation() -> None:
    message = "allreduce 'gradients #1': rank 1 has shut down"
    with _explaining_errors([]):
        for is_torch, join in [(False, "hvd.join()"), (True, "DDP's join()")]:
            assert join in explanations.explain_failure(message, False, is_torch)
    assert explanations.explain_failure(message, False, False) == message
