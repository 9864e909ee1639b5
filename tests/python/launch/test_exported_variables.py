"""Remote ranks get the settings of frameworks, and with ``--horovod`` all exported variables."""

from __future__ import annotations

import json
import os
import subprocess
import sys

import pytest
from hora.launch.cli import parse_command_line

SECRET = "s3cr3t 'value'; $(id)\nsecond line"
REPORT = (sys.executable, "-c", "import json, os; print(json.dumps(dict(os.environ)))")


@pytest.fixture
def remote_python(tmp_path):
    """The interpreter of a host whose login sets some variables itself."""
    python = tmp_path / "python"
    exports = "export DATA_DIR=/remote LR=0.1 OMP_SCHEDULE=remote XLA_FLAGS=remote"
    exports += " SLURM_TRES_PER_TASK=cpu=8"
    python.write_text(f'#!/bin/sh\n[ -n "$RANK" ] || {exports}\nexec {sys.executable} "$@"\n')
    python.chmod(0o755)
    return str(python)


def remote_environment(launch, *options: str, **variables: str) -> tuple[dict[str, str], str]:
    code, out, err = launch(
        "--horovod", "--no-prefix", "-H", "one", *options, *REPORT, env=variables
    )
    assert code == 0, err
    return json.loads(out[0]), err


def test_remote_rank_gets_the_exported_variables(ssh, launch):
    env, err = remote_environment(launch, "--verbose", LR="0.5", TOKEN=SECRET, EMPTY="")
    assert (env["LR"], env["TOKEN"], env["EMPTY"]) == ("0.5", SECRET, "")
    assert "s3cr3t" not in str(ssh.calls()) + err
    assert "own value" not in err


def test_variables_of_the_launchers_host_are_not_forwarded(ssh, launch):
    names = ("HOSTNAME", "SSH_AUTH_SOCK", "HORA_RACK", "SLURM_TOPOLOGY_ADDR", "_HOROVOD_SECRET_KEY")
    env, _ = remote_environment(launch, **dict.fromkeys(names, "launcher"), WORLD_SIZE="9")
    assert not env.keys() & names
    assert env["WORLD_SIZE"] == "1"


def test_value_of_the_remote_host_is_kept_and_named(ssh, launch, remote_python):
    variables = {"DATA_DIR": SECRET, "LR": "0.5", "OMP_SCHEDULE": "static"}
    env, err = remote_environment(launch, "--remote-python", remote_python, "-x", "LR", **variables)
    assert (env["DATA_DIR"], env["LR"], env["OMP_SCHEDULE"]) == ("/remote", "0.5", "static")
    assert "hora: one: the ranks there keep their host's own value of DATA_DIR, which" in err
    assert "s3cr3t" not in err and "/remote" not in err


def test_variables_of_a_slurm_step_cause_no_warning(ssh, launch, remote_python):
    options = ("--remote-python", remote_python)
    env, err = remote_environment(launch, *options, SLURM_TRES_PER_TASK="cpu=4")
    assert env["SLURM_TRES_PER_TASK"] == "cpu=8"
    assert "own value" not in err


def test_remote_rank_gets_the_settings_of_frameworks(ssh, launch, remote_python):
    settings = ("KERAS_BACKEND", "TF_USE_LEGACY_KERAS", "JAX_ENABLE_X64", "XLA_PYTHON_CLIENT_X")
    others = ("TF_CONFIG", "JAX_PROCESS_ID", "JAX_CUDA_VISIBLE_DEVICES", "TF_VAR_password", "TOKEN")
    variables = dict.fromkeys((*settings, *others, "XLA_FLAGS"), "launcher")
    options = ("--no-prefix", "-H", "one", "--remote-python", remote_python)
    code, out, err = launch(*options, *REPORT, env=variables)
    assert code == 0, err
    env = json.loads(out[0])
    assert {name for name, value in env.items() if value == "launcher"} == set(settings)
    assert env["XLA_FLAGS"] == "remote"
    assert "own value of XLA_FLAGS, which" in err


@pytest.fixture
def open_mpi(tmp_path, monkeypatch):
    """Returns a function that returns the command for Open MPI, with a fake mpirun."""
    mpirun = tmp_path / "mpirun"
    mpirun.write_text("#!/bin/sh\necho Open MPI\n")
    mpirun.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}{os.pathsep}{os.environ['PATH']}")
    monkeypatch.setenv("TOKEN", SECRET)
    monkeypatch.setenv("DATA_DIR", "/launcher")
    return lambda *argv: parse_command_line(["--mpi", "-H", "me@one", *argv], "horarun")


def test_task_of_open_mpi_gets_the_exported_variables(open_mpi):
    command = open_mpi("--horovod", *REPORT)
    argv = list(command.argv)
    assert "s3cr3t" not in str(argv)
    # A remote task has the variables of its login, and those that mpirun's -x names.
    names = [argv[index + 1] for index, argument in enumerate(argv) if argument == "-x"]
    login = {"DATA_DIR": "/remote", "HOME": os.environ["HOME"]}
    env = login | {name: command.environment[name] for name in names}
    task = argv[argv.index(sys.executable) :]
    done = subprocess.run(task, env=env, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr
    got = json.loads(done.stdout)
    assert (got["DATA_DIR"], got["TOKEN"]) == ("/remote", SECRET)
    assert [name for name, value in got.items() if value == SECRET] == ["TOKEN"]
    assert "own value of DATA_DIR, which" in done.stderr


def test_open_mpi_gets_only_the_settings_of_frameworks_without_horovod(open_mpi, monkeypatch):
    monkeypatch.setenv("KERAS_BACKEND", "jax")
    argv = str(open_mpi(*REPORT).argv)
    assert "KERAS_BACKEND" in argv
    assert "TOKEN" not in argv


def test_open_mpi_without_hora_exec_causes_a_warning(open_mpi):
    warnings = open_mpi("--horovod", "true", ":", "true").warnings
    assert any("other hosts get only selected variables" in warning for warning in warnings)
