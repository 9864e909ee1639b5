"""``--stdout-ranks`` hides the stdout of the other ranks unless they fail, and no stderr."""

from __future__ import annotations

import os
import re
import subprocess
import sys

import pytest
from hora.errors import UsageError
from hora.launch.cli import parse, parse_command_line
from support.jobs.bare import BARE

PRINT = ("sh", "-c", "echo out $RANK; echo err $RANK >&2; printf end")


@pytest.mark.parametrize(
    "place", [("-np", "4"), ("-H", "localhost:2,h1:2")], ids=["one host", "two hosts"]
)
def test_only_the_chosen_ranks_are_shown_and_all_are_saved(ssh, launch, tmp_path, place):
    code, out, err = launch(*place, "--stdout-ranks=1,3-9", f"--output-dir={tmp_path}", *PRINT)
    assert (code, sorted(out)) == (0, ["[1] end", "[1] out 1", "[3] end", "[3] out 3"])
    assert sorted(re.findall(r"err (\d)", err)) == list("0123")
    assert (tmp_path / "rank.0/stdout").read_text() == "out 0\nend"


def test_selection_follows_the_ranks_of_an_elastic_job(ssh, launch):
    code = f"""{BARE}
import os
hvd.init()
if os.environ["RANK"] == "0":
    os._exit(1)
hvd.shutdown()
hvd.init()
print("now", hvd.rank(), "of", hvd.size())
"""
    options = ("-H", "h1:1,h2:2", "--min-np=2", "--host-failures=1", "--stdout-ranks=0")
    _, out, err = launch(*options, sys.executable, "-c", code)
    assert out == ["[1] now 0 of 2"], err


FAIL = ("sh", "-c", "echo from $RANK; [ $RANK = 1 ] || exit 0; seq 30; printf 'no data'; exit 2")


@pytest.mark.parametrize(
    ("options", "failures"),
    [("-np 3", 1), ("-H localhost:1,h1:2", 1), ("-np 3 --max-restarts=1 --spares=0", 2)],
)
def test_last_hidden_lines_of_the_failed_rank_are_shown(ssh, launch, options, failures):
    code, out, err = launch(*options.split(), "--stdout-ranks=0", *FAIL)
    assert code == 2
    assert set(out) <= {"[0] from 0"}
    expected = [f"[1] {text}" for text in (*range(12, 31), "no data")]
    assert [line for line in err.splitlines() if line.startswith("[")] == expected * failures
    assert err.count("the last lines of rank 1 that --stdout-ranks has hidden") == failures


def test_last_hidden_lines_are_shown_if_an_elastic_job_continues(ssh, launch):
    code = f"""{BARE}
import os
hvd.init()
if os.environ["RANK"] == "1":
    print("no data")
    os._exit(1)
hvd.shutdown()
hvd.init()
"""
    options = ("-H", "h1:1,h2:1", "--min-np=1", "--host-failures=1", "--stdout-ranks=0")
    _, _, err = launch(*options, sys.executable, "-c", code)
    assert err.count("[1] no data\n") == 1, err
    assert "continuing with 1 rank" in err


@pytest.mark.parametrize("options", ["--stdout-ranks=1", "--stdout-ranks=0 --quiet"])
def test_shown_lines_are_not_repeated_and_quiet_shows_no_stdout(launch, options):
    code, _, err = launch("-np", "2", *options.split(), *FAIL)
    assert code == 2
    assert "no data" not in err


@pytest.mark.parametrize("value", ["x", "-1", "3-1", "0,", "0-"])
def test_invalid_list_is_rejected(value):
    with pytest.raises(UsageError, match=f"--stdout-ranks: '{value}' is not a list of ranks"):
        parse(["-np", "4", "--stdout-ranks", value, "true"])


def test_list_without_a_rank_of_the_job_is_rejected():
    with pytest.raises(UsageError, match="--stdout-ranks 4,6-7: the last rank of this job is 3"):
        parse(["-np", "4", "--stdout-ranks", "4,6-7", "true"])


@pytest.fixture
def external(tmp_path, monkeypatch):
    """Returns a function that returns the argv for srun or mpirun. The container runs echo."""
    for name, code in {"srun": "", "mpirun": "echo HYDRA", "apptainer": 'echo "$@"'}.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{code}\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}{os.pathsep}{os.environ['PATH']}")
    monkeypatch.setenv("SLURM_JOB_ID", "1")
    options = ("-np", "4", "--stdout-ranks", "0,2-3")
    return lambda flag, *argv: list(parse_command_line([flag, *options, *argv], "horarun").argv)


@pytest.mark.parametrize("flag", ["--slurm", "--mpi"])
def test_hora_exec_gets_the_list(external, flag):
    assert external(flag, "true")[-4:] == ["exec", "--stdout-ranks=0,2-3", "--", "true"]


@pytest.mark.parametrize(
    ("flag", "variable"),
    [("--slurm", "SLURM_PROCID"), ("--mpi", "PMI_RANK"), ("--mpi", "OMPI_COMM_WORLD_RANK")],
)
def test_tasks_in_containers_are_selected_without_hora_exec(external, flag, variable):
    argv = external(flag, "apptainer", "$a  b")
    task = argv[argv.index("sh") :]
    envs = [os.environ | {variable: str(rank)} for rank in range(5)]
    outputs = [subprocess.check_output(task, env=env, text=True) for env in envs]
    assert outputs == ["$a  b\n", "", "$a  b\n", "$a  b\n", ""]


def test_several_programs_of_mpirun_are_rejected(external):
    with pytest.raises(UsageError, match="--stdout-ranks cannot be combined with ':'"):
        external("--mpi", "true", ":", "true")
