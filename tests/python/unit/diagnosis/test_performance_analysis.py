"""The analysis of reports, the summary at exit, and the metrics that a report yields.

recorded_reports.jsonl has the reports of real jobs on emulated hosts that shared two busy cores.
Their workloads are in support/diagnosis/accounting_ranks.py.
"""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from hora.diagnosis.collect import RankReport
from hora.diagnosis.metrics import Metrics
from hora.diagnosis.performance import Conclusion, analyze, describe_blocked_time, shares
from hora.diagnosis.report import recent_part
from hora.diagnosis.summary import Summary

pytestmark = pytest.mark.torch_independent

LINES = Path(__file__).with_name("recorded_reports.jsonl").read_text().splitlines()
RECORDED = {each["case"]: each["reports"] for each in map(json.loads, LINES)}


def report(rank, waits, *, elapsed_s=100.0, host="h1", kind="waited_for"):
    """Returns the report of 1,000 calls. ``waits`` has (count, seconds[, longest]) by rank."""
    rows = [
        {"rank": last, "count": count, "seconds": s, "longest_s": max([s / count, *longest])}
        for last, (count, s, *longest) in waits.items()
    ]
    group = {"key": "0", "calls": 1000, "pending": [], "waited_for": [], "waited_for_messages": []}
    return {
        "rank": rank,
        "host": host,
        "elapsed_s": elapsed_s,
        "waiting_s": sum(row["seconds"] for row in rows),
        "transferring_s": 0.0,
        "groups": [group | {kind: rows}],
        "links": [],
    }


def job(size, late, waits, **options):
    return [report(rank, {} if rank == late else {late: waits}, **options) for rank in range(size)]


@pytest.mark.parametrize(
    ("case", "rank", "beginnings"),
    [
        ("late rank among 8 hosts", 7, ["Rank 7 on h8 arrived last"]),
        ("late rank, direct calls", 7, ["Rank 7 on h8 arrived last"]),
        ("late by 0.3 ms, one host", 2, ["Rank 2 on h1 arrived last"]),
        ("DDP", 2, ["Rank 2 on h3 arrived last"]),
        ("chain of groups", 7, ["Rank 7 on h8 arrived last in 100 %"]),
        ("pipeline", 2, ["Rank 2 on h3 kept other ranks waiting in send and recv"]),
        ("two late ranks", 3, ["Rank 3 on h1", "Rank 2 on h1"]),
        ("late host", 2, ["The 2 ranks on h2 arrived last in 99 %"]),
    ],
)
def test_names_only_the_late_ranks_of_recorded_jobs(case, rank, beginnings):
    conclusion = analyze(RECORDED[case])
    assert (conclusion.slowest_rank, conclusion.slow_hosts) == (rank, ())
    for finding, beginning in zip(conclusion.findings, beginnings, strict=True):
        assert finding.startswith(beginning)
    assert analyze(reversed(RECORDED[case])) == conclusion


@pytest.mark.parametrize("host", ["h3", "h1"])
def test_names_the_slow_link_of_recorded_jobs_and_no_rank(host):
    conclusion = analyze(RECORDED[f"{host} at 50 Mbit/s"])
    assert (conclusion.slowest_rank, conclusion.slow_hosts) == (None, (host,))
    [finding] = conclusion.findings
    assert finding.startswith(f"The link of {host} sends ")
    assert float(finding.split()[5]) == pytest.approx(50, rel=0.1)


@pytest.mark.parametrize(
    "case", ["healthy", "only transfers", "all links at 20 Mbit/s", "scatter at 20 Mbit/s"]
)
def test_accuses_nothing_in_recorded_healthy_jobs(case):
    assert analyze(RECORDED[case]) == Conclusion()


def test_does_not_blame_the_waiting_ranks_if_the_late_rank_has_no_report():
    assert analyze(RECORDED["chain of groups"][:-1]) == Conclusion()
    assert analyze([]) == Conclusion()


def test_sentence_has_the_share_of_calls_and_the_cost():
    conclusion = analyze(job(4, 2, (950, 41), elapsed_s=128, host="h3"))
    assert conclusion.findings == (
        "Rank 2 on h3 arrived last in 95 % of the calls and has cost 41 s (32 % of the run).",
    )


@pytest.mark.parametrize(
    ("waits", "elapsed_s", "rank"),
    [
        ((900, 11), 100, 1),
        ((900, 9), 100, None),
        ((900, 0.4), 1, None),
        ((300, 60, 58), 100, None),  # one long wait, as at the start
        ((4, 60), 100, None),
    ],
)
def test_a_delay_must_be_costly_and_recurring(waits, elapsed_s, rank):
    assert analyze(job(3, 1, waits, elapsed_s=elapsed_s)).slowest_rank == rank


def test_ranks_that_take_turns_are_not_late():
    assert analyze([report(0, {1: (500, 30)}), report(1, {0: (500, 28)})]) == Conclusion()


@pytest.mark.parametrize("kind", ["waited_for", "waited_for_messages"])
def test_an_idle_coordinator_does_not_make_the_workers_late(kind):
    workers = [report(rank, {}, kind=kind) for rank in (1, 2, 3)]
    coordinator = report(0, dict.fromkeys((1, 2, 3), (333, 30)), kind=kind)
    assert analyze([coordinator, *workers]) == Conclusion()


def test_a_long_wait_at_the_start_does_not_hide_a_late_rank():
    start = {0: (1, 50)}
    reports = [report(0, {1: (900, 30)}), report(1, start), report(2, start | {1: (900, 30)})]
    assert analyze(reports).slowest_rank == 1


def with_links(seconds_by_link, transferring_s=50.0):
    hosts = sorted({host for link in seconds_by_link for host in link})
    reports = [report(rank, {}, host=host) for rank, host in enumerate(hosts)]
    for each in reports:
        each["transferring_s"] = transferring_s
        each["links"] = [
            {"host": sender, "messages": 1000, "bytes": 10**9, "seconds": seconds}
            for (sender, receiver), seconds in seconds_by_link.items()
            if receiver == each["host"]
        ]
    return reports


def test_names_both_ends_of_a_single_slow_link():
    ring = {"ab": 2, "bc": 50, "cd": 2, "de": 2, "ea": 2}
    assert analyze(with_links(ring)).slow_hosts == ("b", "c")
    assert analyze(with_links({"ab": 2, "ba": 50})).slow_hosts == ("b", "a")
    assert analyze(with_links({"ab": 50, "ba": 50})) == Conclusion()
    assert analyze(with_links(ring, transferring_s=1)) == Conclusion()  # hidden by computation


def test_names_a_host_that_receives_slowly():
    links = {a + b: 50 if b == "c" else 2 for a in "abcd" for b in "abcd" if a != b}
    assert analyze(with_links(links)).findings[0].startswith("The link of c receives 480 Mbit/s")


def test_a_link_that_has_recovered_is_not_slow_in_the_recent_past():
    reports = with_links({"ab": 2, "ba": 50})
    for each in reports:
        each["recent"] = {"elapsed_s": 30, "waiting_s": 0, "transferring_s": 20, "step_pause_s": 0}
        each["groups"][0]["recent"] = {}
        each["links"][0]["recent"] = [100, 10**8, 0.2]
    assert analyze(map(recent_part, reports)) == Conclusion()
    reports[0]["links"][0]["recent"] = [100, 10**8, 15]
    assert analyze(map(recent_part, reports)).slow_hosts == ("b", "a")


def test_a_rank_with_a_shorter_period_is_not_late():
    reports = [report(0, {1: (500, 50)}), report(1, {0: (350, 35)}, elapsed_s=70)]
    assert analyze(reports) == Conclusion()


def test_blocked_time_without_a_cause_is_described():
    def describe(reports):
        return describe_blocked_time(reports, "the run")

    for case in "only transfers", "all links at 20 Mbit/s", "scatter at 20 Mbit/s":
        assert describe(RECORDED[case]).startswith("Communication has taken "), case
    assert describe(job(3, 1, (4, 60))) == (
        "Most ranks wait for 45 % of the run, but not rank 1: the work is uneven."
    )
    assert describe(job(3, 1, (300, 60, 58))) == describe([]) == ""


def test_slow_majority_is_described():
    def describe(kind):
        reports = [report(0, {1: (500, 40), 2: (500, 40)}, kind=kind), report(1, {}), report(2, {})]
        return describe_blocked_time(reports, "the run")

    assert describe("waited_for") == (
        "Rank 0 waits for 80 % of the run, but not ranks 1-2: the work is uneven."
    )
    assert describe("waited_for_messages") == ""


def test_finds_the_late_rank_among_1000():
    reports = job(1000, 617, (990, 40))
    for each in reports:
        each["host"] = f"h{each['rank'] // 8}"
    assert analyze(reports).findings[0].startswith("Rank 617 on h77 arrived last in 99 %")


def test_shares_sum_to_one():
    assert shares(report(0, {1: (10, 25)}) | {"transferring_s": 50}) == (0.25, 0.25, 0.5)
    assert shares(report(0, {}, elapsed_s=0)) == (1, 0, 0)


def entries(reports):
    return [RankReport(each["rank"], "ok", 1, each["host"], each) for each in reports]


def test_summary_needs_a_finding_and_a_run_of_over_a_minute():
    summary = Summary()
    summary.update(entries(job(2, 1, (900, 20), elapsed_s=55)))
    assert summary.text(59) == ""
    assert summary.text(61).splitlines()[:2] == [
        "hora: this job was delayed (measured over 55 s of 61 s):",
        "hora:   Rank 1 on h1 arrived last in 90 % of the calls and has cost 20 s "
        "(36 % of the run).",
    ]
    summary.update(entries(job(2, 1, (900, 20), elapsed_s=300)))
    assert summary.text(310) == ""


def test_summary_names_auto_shares_once_and_only_for_late_ranks_with_fixed_shares():
    def text(reports, has_fixed_shares):
        summary = Summary()
        summary.update(entries([each | {"has_fixed_shares": has_fixed_shares} for each in reports]))
        return summary.text(101)

    late = job(2, 1, (900, 20))
    assert 'run). Pass shares="auto" to hvd.data_parallel' in text(late, True)
    assert "shares" not in text(late, False)
    assert text(job(2, 1, (900, 1)), True) == ""
    reports = [each | {"has_fixed_shares": True} for each in RECORDED["two late ranks"]]
    assert ["shares" in each for each in analyze(reports).findings] == [True, False]


def test_summary_keeps_its_result_while_the_job_ends():
    summary = Summary()
    summary.update(entries(job(2, 1, (900, 20))))
    summary.update([*entries([report(0, {})]), RankReport(1, "exited", 0, "h1", None)])
    summary.update([])
    assert "Rank 1" in summary.text(101)


def test_only_a_metric_with_labels_reads_as_zero_while_absent():
    assert Metrics()['peer_wait_seconds{group="0",peer="1"}'] == 0
    with pytest.raises(KeyError):
        Metrics()["wait_second"]
