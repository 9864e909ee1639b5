"""``horarun --mpi``: the mpirun command line, with a fake mpirun that prints only its version."""

from __future__ import annotations

import os
import sys

import pytest
from hora.errors import UsageError
from hora.launch.cli import parse_command_line


@pytest.fixture
def mpirun_args(tmp_path, monkeypatch):
    """Returns a function that maps horarun's options to mpirun's."""
    mpirun = tmp_path / "mpirun"
    mpirun.write_text("#!/bin/sh\necho HYDRA build details:\n")
    mpirun.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}{os.pathsep}{os.environ['PATH']}")

    def mpirun_args(*options: str) -> list[str]:
        argv = list(parse_command_line(["--mpi", *options, "true"], "horarun").argv)
        return argv[1 : argv.index(sys.executable)]

    return mpirun_args


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        (["-np", "3"], ["-np", "3"]),
        (["--nproc-per-node=2"], ["-np", "2"]),
        (["-H", "h1:2,h2:1"], ["-np", "3", "-hosts", "h1:2,h2:1"]),
        (["-H", "h1,h2", "--nproc-per-node=2"], ["-np", "4", "-hosts", "h1:2,h2:2"]),
    ],
)
def test_ranks_are_counted_as_without_mpi(mpirun_args, options, expected):
    assert mpirun_args("--no-prefix", *options) == expected


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["-H", "h1:2", "-np", "8"], "-np 8, but --hosts has only 2 slots"),
        (["-np", "2", "--ssh-port=23"], "--ssh-port cannot be combined with --mpi.*MPICH"),
        (["-np", "2", "--remote-python=/p"], "--remote-python cannot be combined with --mpi"),
        (["-np", "2", "--standalone"], "--standalone cannot be combined with --mpi"),
        ([], "the number of ranks is missing"),
    ],
)
def test_options_that_mpirun_cannot_honor_are_rejected(mpirun_args, options, message):
    with pytest.raises(UsageError, match=message):
        mpirun_args(*options)


def test_open_mpi_gets_the_ssh_options_as_from_horovodrun(mpirun_args, tmp_path):
    (tmp_path / "mpirun").write_text("#!/bin/sh\necho Open MPI\n")
    assert "plm_rsh_args" not in mpirun_args("-np", "2")
    argv = mpirun_args("-np", "2", "-p", "23", "-i", "/keys/id", "--ssh-option", "A=b")
    assert argv[-3:] == ["--mca", "plm_rsh_args", "-p 23 -i /keys/id -o A=b"]
    with pytest.raises(UsageError, match="--ssh-identity-file '/my key' contains a space"):
        mpirun_args("-np", "2", "-i", "/my key")


def test_min_np_with_mpirun_causes_a_warning(mpirun_args):
    assert mpirun_args("-np", "2", "--min-np", "1", "--no-prefix") == ["-np", "2"]
    assert parse_command_line(["--mpi", "-np", "2", "true"], "horarun").warnings == []
    assert parse_command_line(
        ["--mpi", "-np", "2", "--min-np", "1", "true"], "horarun"
    ).warnings == [
        "--min-np has no effect: mpirun ends the job when a rank fails; "
        "remove --mpi to survive that"
    ]


@pytest.mark.parametrize("flags", [[], ["--horovod"]])
def test_tasks_start_through_hora_exec(mpirun_args, flags):
    argv = parse_command_line(["--mpi", "-np", "2", *flags, "true"], "horarun").argv
    wrapper = [sys.executable, "-m", "hora.cli", "exec", *flags, "--"]
    assert argv[argv.index(sys.executable) :] == [*wrapper, "true"]


@pytest.mark.parametrize(
    ("command", "cause"),
    [
        (["true"], f"{sys.executable} could not import hora on all hosts"),
        (["true", ":", "-np", "1", "false"], "':' is used"),
        (["apptainer", "exec", "image", "true"], "apptainer starts them"),
    ],
    ids=["without hora", "several programs", "container"],
)
def test_tasks_start_directly_where_hora_exec_cannot_run(mpirun_args, tmp_path, command, cause):
    (tmp_path / "hora.py").write_text("raise SystemExit(1)")
    run_task = f'shift 2; cd {tmp_path}; exec "$@"'
    (tmp_path / "mpirun").write_text(f'#!/bin/sh\n[ "$1" = -np ] || exec echo HYDRA\n{run_task}\n')
    (tmp_path / "apptainer").touch(0o755)
    external = parse_command_line(["--mpi", "-np", "2", "--no-prefix", *command], "horarun")
    assert external.argv[1:] == ["-np", "2", *command]
    (warning,) = external.warnings
    assert f"do not get RANK and torchrun's other variables, because {cause}" in warning


def test_failure_of_the_launcher_is_not_reported_as_a_failed_import(mpirun_args, tmp_path):
    (tmp_path / "mpirun").write_text('#!/bin/sh\necho HYDRA\n[ "$1" = --version ]\n')
    assert parse_command_line(["--mpi", "-np", "2", "true"], "horarun").warnings == []
