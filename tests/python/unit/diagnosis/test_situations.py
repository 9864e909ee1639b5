"""The conclusions about the recorded jobs of support/diagnosis/situations.py."""

from __future__ import annotations

import _thread
import json
import logging
import queue
import threading
from dataclasses import replace
from types import SimpleNamespace

import pytest
from hora._internal.stack_trace import is_background_thread
from hora.cli.status.snapshot import take_snapshot
from hora.diagnosis import explanations
from hora.diagnosis.report import MONITORED_BARRIER_TAG
from hora.diagnosis.wait_graph import WaitGraph
from hora.torch.distributed.p2p import BARRIER_TAG
from support.diagnosis.situations import RECORDINGS, SITUATIONS, load


def snapshot_of(entries):
    return take_snapshot("job", "", entries, window_s=0.1)


def test_every_recording_has_a_situation():
    assert {path.stem for path in RECORDINGS.iterdir()} == set(SITUATIONS)


@pytest.mark.parametrize("name", SITUATIONS)
def test_conclusion_names_the_cause_and_no_other(name):
    situation = SITUATIONS[name]
    snapshot = snapshot_of(load(name))
    assert situation.matches(snapshot.conclusion), " ".join(snapshot.conclusion)
    assert snapshot.progress.state == situation.state
    assert snapshot.slowest_rank == situation.slowest_rank
    assert not snapshot.blocking_ranks or situation.state == "stalled"


@pytest.mark.parametrize(
    "name", ["stuck_loader", "rank_0_evaluates", "uneven_batches", "new_group_of_members"]
)
def test_stall_warning_ends_like_the_conclusion(name, monkeypatch):
    entries = load(name)
    values = {}
    waiter = entries[max(WaitGraph(entries).waits)]

    def setdefault(rank, key, value, ttl_s, timeout_s):
        return values.setdefault(key, value) if value else values.get(key, "")

    monkeypatch.setattr(explanations, "_core", SimpleNamespace(status_setdefault=setdefault))
    monkeypatch.setattr(explanations, "collect_reports", lambda *_, **__: entries)
    monkeypatch.setattr(explanations, "own_report", lambda: waiter.report)
    explanation = explanations.explain_stall("stalled", "", "", False).removeprefix("stalled. ")
    assert " waits for " in explanation
    assert snapshot_of(entries).conclusion[0].endswith(explanation)


def test_monitored_barrier_is_shown_without_its_tag():
    status = snapshot_of(load("monitored_barrier")).as_json(with_stacks=False)
    assert status["ranks"][0]["operation"]["name"] == "monitored_barrier"
    assert MONITORED_BARRIER_TAG == BARRIER_TAG
    assert str(BARRIER_TAG) not in json.dumps(status)


def test_ranks_in_new_group_get_its_rule():
    frame = '  File "/site-packages/torch/distributed/distributed_c10d.py", line 1 in new_group\n'
    first, second = load("frozen")
    [text] = snapshot_of([replace(first, stack=frame), second]).conclusion
    assert "rank 0 is in new_group" in text
    assert "Every rank must call new_group for every group" in text


def test_1000_frozen_ranks_in_different_places_get_a_short_sentence():
    first = load("frozen")[0]
    stacks = (f'  File "t.py", line {max(rank, 899)} in step\n' for rank in range(1000))
    entries = [
        replace(first, rank=rank, report=first.report | {"rank": rank}, stack=stack)
        for rank, stack in enumerate(stacks)
    ]
    [text] = snapshot_of(entries).conclusion
    assert text.endswith(
        "; ranks 0-899 are in step at t.py:899, rank 900 is in step at t.py:900, and 99 ranks are "
        "elsewhere."
    )


def test_job_of_an_earlier_version_is_judged_by_its_whole_run():
    entries = load("recovered_straggler")
    for each in entries:
        del each.report["recent"]
    snapshot = snapshot_of(entries)
    assert (snapshot.progress.state, snapshot.slowest_rank) == ("unknown", 1)
    assert snapshot.conclusion[0].endswith("% of the run).")


def test_job_with_unknown_progress_is_not_called_healthy():
    entries = load("frozen_loaders")
    for each in entries:
        del each.report["recent"]
    assert snapshot_of(entries).conclusion == [
        "The job does not report its progress. At the moment, all ranks are in DataLoader."
    ]


def between_evaluations(name, idle_s):
    """Returns the reports as if five epochs of 600 calls had each ended with a pause of 5 min."""
    entries = load(name)
    for each in entries:
        pauses = dict.fromkeys(["step_pause_s", "longest_pause_s", "longest_pause_of_run_s"], 300.0)
        each.report["recent"] |= {**pauses, "calls": 3000, "elapsed_s": 2100.0, "idle_s": idle_s}
    return entries


@pytest.mark.parametrize(("name", "blocking"), [("frozen_loaders", []), ("stuck_loader", [1])])
def test_recurring_evaluation_does_not_hide_a_stuck_loader(name, blocking):
    snapshot = snapshot_of(between_evaluations(name, idle_s=400.0))
    assert snapshot.conclusion[0].startswith("No call for 400 s; ")
    assert " in DataLoader" in snapshot.conclusion[0]
    assert (snapshot.progress.state, snapshot.blocking_ranks) == ("paused", blocking)


def test_job_in_a_pause_of_the_usual_length_is_not_called_healthy():
    [text] = snapshot_of(between_evaluations("stuck_loader", idle_s=12.0)).conclusion
    assert "At the moment, rank 1 is in DataLoader, and rank 0 is in all_reduce" in text
    assert "delays the job" not in text


def test_checkpoint_that_has_ended_is_named_as_the_cause_of_the_delay():
    saver, waiter = entries = load("healthy")
    for each in entries:
        each.report["recent"] |= {"calls": 55, "longest_pause_s": 20.0}
    waiter.report["recent"]["waiting_s"] = 20.0
    row = {"rank": saver.rank, "count": 1, "seconds": 20.0, "longest_s": 20.0}
    waiter.report["groups"][0]["recent"]["waited_for"] = [row]
    snapshot = snapshot_of(entries)
    assert snapshot.conclusion[0].endswith(
        "which has ended. Rank 0 on h1 kept other ranks waiting once, for 20 s."
    )
    assert snapshot.slowest_rank is None


def test_rank_in_join_waits_for_a_frozen_rank():
    entries = load("rank_in_join")
    for each in entries:
        each.report["recent"]["idle_s"] = 7.0
    snapshot = snapshot_of(entries)
    assert (snapshot.progress.state, snapshot.blocking_ranks) == ("stalled", [1])


def test_main_thread_that_has_not_alternated_with_the_others_is_neither_frozen_nor_healthy():
    entries = load("frozen_with_heartbeats")
    for each in entries:
        each.report["main_thread"]["turns"] = 0
    snapshot = snapshot_of(entries)
    assert snapshot.progress.state == "advancing"
    assert "On ranks 0-1, only background threads have made calls for " in snapshot.conclusion[0]


def test_threads_of_frameworks_and_of_hora_are_no_background_threads():
    results = queue.SimpleQueue()

    def classify():
        logging.makeLogRecord({})  # registers a native thread with `threading`
        results.put(is_background_thread())

    _thread.start_new_thread(classify, ())
    assert not results.get(timeout=60)
    for name, expected in ("hora-futures", False), (None, True):
        threading.Thread(target=classify, name=name).start()
        assert results.get(timeout=60) == expected


@pytest.mark.parametrize("has_started", [False, True])
def test_long_transfer_is_not_called_stalled(has_started):
    waiter = load("stuck_loader")[0]
    waiter.report["groups"][0]["pending"][0] |= {"has_started": has_started, "waiting_for": []}
    snapshot = snapshot_of([waiter, replace(waiter, rank=1, report=waiter.report | {"rank": 1})])
    assert snapshot.conclusion[0].endswith("have arrived and are transferring data.")
    assert snapshot.progress.state == "paused"
