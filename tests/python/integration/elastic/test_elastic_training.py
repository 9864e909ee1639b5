"""Elastic training with killed ranks is bit-identical to training without failures."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest
from support.jobs import launched
from support.jobs.fork_server import forked_python

pytest.importorskip("torch")

pytestmark = [pytest.mark.extended, pytest.mark.cpu_bound]

DEADLINE_S = 300


ALGORITHMS = str(Path(__file__).with_name("algorithms_program.py"))

COMMITS = str(Path(__file__).with_name("killed_commits_program.py"))

SHARDS = str(Path(__file__).with_name("shards_program.py"))

DIVIDED = str(Path(__file__).with_name("divided_program.py"))

UNEVEN = str(Path(__file__).with_name("uneven_epochs_program.py"))

RESIZED = str(Path(__file__).with_name("resized_program.py"))

UNRECOVERABLE = str(Path(__file__).with_name("unrecoverable_program.py"))


def run(
    folder, script: str, *options: str, killed: tuple[str, ...], has_spares=False, arguments=()
) -> list[str]:
    """Runs the script and returns its output lines. ``killed`` holds "SLOT.STEP" kill points."""
    python = sys.executable if has_spares else forked_python()
    for point in killed:
        (folder / point).touch()
    command = sys.executable, script, folder, *arguments
    result = launched.run("--no-prefix", *options, *command, python=python, timeout_s=DEADLINE_S)
    assert result.stderr.count("was killed by SIGKILL") == len(killed), result.stderr
    return result.stdout.splitlines()


def test_every_algorithm_is_unaffected_by_kills(tmp_path):
    """Includes killing rank 0, and killing all ranks at once."""
    killed = ("1.9", "0.14", "0.20", "1.20")
    found = run(tmp_path, ALGORITHMS, "-np", "2", "--min-np", "2", killed=killed)
    assert found == ["differing: []"] * 2


def test_training_is_unaffected_by_kills_during_commit(tmp_path):
    """Includes killing both ranks in the same commit."""
    killed = ("1.SharedSnapshot.4", "0.SharedSnapshot.15", "1.Snapshot.15")
    found = run(tmp_path, COMMITS, "-np", "2", "--min-np", "2", killed=killed, has_spares=True)
    assert found == ["differing: []"] * 2


def test_shards_give_same_result_for_any_group_size(tmp_path):
    found = run(tmp_path, SHARDS, "-np", "4", "--min-np", "1", killed=("3.4", "2.6"))
    assert found == ["[4, 3, 2] 4 differing: []"] * 4


@pytest.mark.parametrize("loader", ["plain", "torch seed", "workers", "stateful", "stream"])
def test_divided_job_that_shrinks_and_grows_equals_one_process(tmp_path, loader):
    """Rank 0 dies inside a divided call. Its replacement joins some steps later."""
    options = "-np", "3", "--min-np", "1", "--spares", "0"
    found = run(tmp_path, DIVIDED, *options, killed=("0.6",), arguments=(loader, 3))
    assert found == ["[3, 2, 3]"] * 3


@pytest.mark.parametrize("loader", ["plain", "stateful", "persistent"])
def test_job_with_parallel_loader_that_shrinks_and_grows_equals_an_uninterrupted_one(
    tmp_path, loader
):
    options = "-np", "3", "--min-np", "1", "--spares", "0"
    found = run(tmp_path, DIVIDED, *options, killed=("0.6",), arguments=(f"parallel {loader}", 3))
    assert found == ["[3, 2, 3]"] * 3


@pytest.mark.parametrize("loader", ["stateful", "parallel stateful"])
def test_divided_job_resumes_within_an_epoch_on_more_ranks(tmp_path, loader):
    assert run(tmp_path, DIVIDED, "-np", "1", killed=(), arguments=(loader, 1, 6)) == []
    (tmp_path / "may join").touch()
    found = run(tmp_path, DIVIDED, "-np", "2", killed=(), arguments=(loader, 2))
    assert found == ["[1, 2]"] * 2


@pytest.mark.allow_stderr("DivergenceWarning")
def test_uneven_epochs_and_process_sets_are_unaffected_by_kills(tmp_path):
    """Kills rank 0 before the first sync, then while rank 1 has joined, then both ranks."""
    killed = ("0.start", "0.0.3", "0.2.1", "1.2.1")
    found = run(tmp_path, UNEVEN, "-np", "2", "--min-np", "2", killed=killed)
    assert found == ["differing: []"] * 2


def test_reset_callbacks_run_after_a_restart_with_another_size(tmp_path):
    found = [run(tmp_path, RESIZED, "-np", size, killed=()) for size in "121"]
    assert found == [["-2.0"], ["-6.0"] * 2, ["-8.0"]]


def test_job_does_not_start_over_if_all_commits_are_lost(tmp_path):
    found = run(tmp_path, UNRECOVERABLE, "-np", "1", "--min-np", "1", killed=("0.1",))
    assert found == ["starts at 0", *["cannot resume: the job has made commits"] * 2]
