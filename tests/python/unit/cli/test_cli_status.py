"""The output of ``hora status``, without a running job."""

from __future__ import annotations

import os
import sys
from dataclasses import replace
from unittest.mock import Mock

import pytest
from hora.cli import status
from hora.cli.main import main
from hora.cli.status.jobs import Job, LocalRank
from hora.cli.status.render import render
from hora.cli.status.snapshot import Operation, RankStatus, Snapshot, take_snapshot
from hora.diagnosis.collect import RankReport

pytestmark = pytest.mark.torch_independent

WAIT = Operation("all_reduce #7", "allreduce", "0", "default_pg", 12.0)


def snapshot_of(ranks, **fields):
    empty = Snapshot("0a1b2c3d", "python train.py", 128.0, ["Fine."], None, [], [], [], ranks)
    return replace(empty, **fields)


def waiting(rank, **fields):
    return replace(RankStatus(rank, f"h{rank // 25}", 1, "ok", 0.6, 0.3, 0.1, WAIT), **fields)


def lines_of(snapshot, with_stacks=False, shows_all=False):
    return render(snapshot, 80, with_stacks=with_stacks, shows_all=shows_all).split("\n")


def test_process_without_a_job_gets_an_error(capsys):
    assert main(["status", "--pid", "0"]) == 1
    assert "no job of yours on this host belongs to process 0" in capsys.readouterr().err


@pytest.mark.parametrize("value", ["0", "nan", "soon"])
def test_invalid_timeout_is_rejected(value, capsys):
    with pytest.raises(SystemExit, match="2"):
        main(["status", "--timeout", value])
    assert "expected 0.01 to 3600 seconds" in capsys.readouterr().err


def test_small_job_has_a_row_per_rank():
    ranks = [waiting(0), waiting(1, operation=None), RankStatus(2, "h1", 0, "stopped")]
    assert lines_of(snapshot_of(ranks)) == [
        "Fine.",
        "",
        "Job 0a1b2c3d: 3 ranks on 2 hosts, running for 128 s, python train.py",
        "rank  host  compute  wait  transfer   age  operation",
        "0     h0       60 %  30 %      10 %  12 s  all_reduce #7 in default_pg",
        "1     h0       60 %  30 %      10 %     -  (computing)",
        "2     h1          -     -         -     -  (stopped)",
    ]


def test_1000_ranks_in_different_operations_fit_on_a_screen():
    ranks = [
        waiting(rank, operation=replace(WAIT, name=f"{rank % 300}" * 50)) for rank in range(1000)
    ]
    ranks[517] = waiting(517, computing=0.9, waiting=0.0, operation=None)
    ranks[975:] = [RankStatus(rank, "h39", 0, "unreachable") for rank in range(975, 1000)]
    snapshot = snapshot_of(
        ranks, slowest_rank=517, slow_hosts=["h2"], conclusion=["word " * 30] * 50
    )
    lines = lines_of(snapshot)
    assert len(lines) <= 24
    assert max(map(len, lines)) <= 80
    rows = [" ".join(line.split()) for line in lines]
    assert "517 h20 90 % 0 % 10 % - (computing)" in rows
    assert "50-74 h2 60 % 30 % 10 % 12 s (various)" in rows
    assert "975-999 h39 - - - - (unreachable)" in rows
    assert len(lines_of(snapshot, shows_all=True)) > 1000


def test_identical_stacks_are_printed_once_and_the_blocking_rank_comes_first():
    ranks = [waiting(rank, stack=("main", "step")) for rank in range(1000)]
    ranks[7] = waiting(7, stack=("main", "save"), holds_gil=True)
    assert lines_of(snapshot_of(ranks, blocking_ranks=[7]), with_stacks=True)[-7:] == [
        "Rank 7 (GIL held):",
        "  main",
        "  save",
        "",
        "Ranks 0-6, 8-999:",
        "  main",
        "  step",
    ]


def test_shortened_stack_keeps_the_frames_of_the_script():
    library = [f'File "/env/site-packages/trainer.py", line {n} in run' for n in range(40)]
    outer = 'File "train.py", line 9 in <module>'
    inner = 'File "train.py", line 4 in step'
    snapshot = snapshot_of([waiting(0, stack=(outer, *library[:20], inner, *library[20:]))])
    lines = [line.strip() for line in lines_of(snapshot, with_stacks=True)]
    assert lines[lines.index("Rank 0:") + 1 :] == [
        outer,
        "... 20 more frames",
        inner,
        "... 14 more frames",
        *library[-6:],
    ]
    assert len(lines_of(snapshot, with_stacks=True, shows_all=True)) > 42


def test_deep_recursion_in_the_script_is_shortened():
    stack = tuple(f'File "train.py", line {n} in visit' for n in range(100))
    lines = [line.strip() for line in lines_of(snapshot_of([waiting(0, stack=stack)]), True)]
    assert lines[lines.index("Rank 0:") + 1 :] == [*stack[:3], "... 88 more frames", *stack[-9:]]


def test_watch_keeps_the_conclusion_on_a_small_terminal(monkeypatch, capsys):
    job = Job("0a1b2c3d", 16, (LocalRank(0, os.getpid(), ""),))
    reports = [RankReport(rank, "stopped", 7, "h1", None) for rank in range(16)]
    monkeypatch.setattr(Job, "collect", lambda *_: reports)
    monkeypatch.setattr(status, "find_jobs", lambda _: [job])
    monkeypatch.setattr(status, "start_ticks", Mock(side_effect=[1, -1]))
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    monkeypatch.setenv("COLUMNS", "100")
    monkeypatch.setenv("LINES", "10")
    assert main(["status", "--watch", "--interval", "0.01"]) == 0
    lines = capsys.readouterr().out.split("\n")
    assert len(lines) == 10
    assert "Ranks 0-15 on h1 are stopped" in lines[0]
    assert lines[-2:] == ["... 12 more lines", ""]


def test_names_cannot_control_the_terminal():
    name = "\x1b[2J\x9b\u202e\n"
    rank = waiting(0, host=name, operation=replace(WAIT, name=name), stack=(name,))
    lines = lines_of(snapshot_of([rank], command=name, conclusion=[name]), with_stacks=True)
    assert all(line.isprintable() for line in lines)
    assert lines[0] == r"\x1b[2J\x9b\u202e\n"


def test_json_has_stable_keys():
    snapshot = take_snapshot("0a1b2c3d", "", [RankReport(0, "stopped", 7, "h1", None)], 0)
    rank = {"rank": 0, "host": "h1", "pid": 7, "state": "stopped", "holds_gil": False}
    rank |= dict.fromkeys(["computing", "waiting", "transferring", "operation"])
    assert snapshot.as_json(with_stacks=False) == {
        "format": 1,
        "job": "0a1b2c3d",
        "command": "",
        "elapsed_s": 0,
        "conclusion": ["Rank 0 on h1 is stopped by a signal or a debugger."],
        "slowest_rank": None,
        "slow_hosts": [],
        "deadlock": [],
        "blocking_ranks": [],
        "ranks": [rank],
        "racks": [],
        "gpu_backends": {},
        "progress": {"state": "unknown", "idle_ranks": []}
        | dict.fromkeys(["idle_s", "recent_s", "calls_per_s", "earlier_calls_per_s"]),
    }
