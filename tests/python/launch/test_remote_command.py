"""The command on other hosts: ``--remote-python``, and the comparison of the scripts."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import pytest
from hora.launch.options.python_command import with_interpreter
from hora.launch.remote.script_check import ScriptVersions, required_files, scripts_of

DIFFERS = "differs from the one that"


def write_program(path: Path, body: str) -> None:
    path.write_text(f"#!/bin/sh\n{body}\n")
    path.chmod(0o755)


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """A working directory in which ``python`` and ``python3`` start this Python."""
    (tmp_path / "bin").mkdir()
    for name in ("python", "python3"):
        write_program(tmp_path / "bin" / name, f'exec {sys.executable} "$@"')
    monkeypatch.setenv("PATH", f"{tmp_path / 'bin'}{os.pathsep}{os.environ['PATH']}")
    monkeypatch.chdir(tmp_path)
    return tmp_path


def before_each_login(ssh, command: str) -> None:
    """Runs ``command`` after horarun has read its scripts, and before an agent reads them."""
    (ssh.folder / "ssh").rename(ssh.folder / "real")
    write_program(ssh.folder / "ssh", f'{command}\nexec {ssh.folder}/real "$@"')


@pytest.mark.parametrize(
    "command",
    ["train.py", "python train.py", "python3 -u train.py", "-m train", "./train.sh", "sh train.sh"],
)
@pytest.mark.allow_stderr("differs from the one that")
def test_script_that_differs_causes_one_warning(ssh, launch, folder, command):
    name = "train.sh" if "train.sh" in command else "train.py"
    write_program(folder / name, "# new")
    write_program(folder / "old", "# old")
    before_each_login(ssh, f"cp old old.$$ && mv old.$$ {name}")
    code, _, err = launch("-H", "one,two", *command.split())
    assert code == 0, err
    (warning,) = [line for line in err.splitlines() if DIFFERS in line]
    assert warning.startswith("hora: one, two: the script '")
    assert f"{name}' {DIFFERS}" in warning


def test_equal_scripts_cause_no_warning(ssh, launch, folder):
    (folder / "train.py").write_text("print('trained')")
    code, out, err = launch("-H", "localhost,one", "python", "train.py")
    assert (code, sorted(out)) == (0, ["[0] trained", "[1] trained"])
    assert DIFFERS not in err


def test_script_of_the_python_command_must_exist_on_each_host(ssh, launch, folder):
    (folder / "train.py").write_text("")
    before_each_login(ssh, "rm train.py")
    code, _, err = launch("-H", "one", "python", "-u", "train.py")
    assert code == 126
    assert f"one: there is no file 'train.py' (looked in {folder})" in err


def test_script_may_be_missing_on_a_launcher_without_ranks(ssh, launch, folder):
    before_each_login(ssh, "echo 'print(1)' > train.py")
    assert launch("-H", "one", "python", "train.py")[:2] == (0, ["[0] 1"])


def test_hosts_are_compared_with_each_other_if_the_launcher_lacks_the_script():
    versions = ScriptVersions()
    assert versions.compare("login", {}) == []
    assert versions.compare("h1", {"train.py": "a"}) == []
    (warning,) = versions.compare("h2", {"train.py": "b"})
    assert f"'train.py' {DIFFERS} h1 had" in warning
    assert versions.compare("h3", {"train.py": "a"}) == []


@pytest.mark.parametrize("command", ["train.py", "python train.py", "python3 -u train.py"])
def test_remote_python_runs_the_script_on_other_hosts(ssh, launch, folder, command):
    remote = folder / "remote"
    # The agent runs in this interpreter too, and must not pass the variable on to the rank.
    mark = 'case "$*" in *train.py) INTERPRETER=remote; export INTERPRETER;; esac'
    write_program(remote, f'{mark}\nexec {sys.executable} "$@"')
    (folder / "train.py").write_text("import os; print(os.environ.get('INTERPRETER', 'local'))")
    code, out, err = launch("-H", "localhost,one", "--remote-python", str(remote), *command.split())
    assert (code, sorted(out)) == (0, ["[0] local", "[1] remote"]), err


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("python3.12 -m train", "/remote -m train"),
        pytest.param(f"{sys.executable} -c pass", "/remote -c pass", id="this interpreter"),
        ("env A=python B=2 python train.py", "env A=python B=2 /remote train.py"),
        ("/opt/other/bin/python train.py", "/opt/other/bin/python train.py"),
        ("python-config --libs", "python-config --libs"),
        ("sh job.sh python", "sh job.sh python"),
        ("env A=1", "env A=1"),
    ],
)
def test_only_the_default_interpreter_is_replaced(command, expected):
    assert with_interpreter(command.split(), "/remote") == expected.split()


@pytest.mark.parametrize(
    ("command", "scripts", "required"),
    [
        ("python train data", ["train"], ["train"]),
        ("python -W ignore -X dev -uB train data", ["train"], ["train"]),
        ("python -uWignore --check-hash-based-pycs never -- train", ["train"], ["train"]),
        ("env A=1 python3 train", ["train"], ["train"]),
        ("python -um pkg.fit train", ["pkg/fit.py", "pkg/fit/__main__.py"], []),
        ("python -c train data", [], []),
        ("python - train", [], []),
        ("python absent.py", ["absent.py"], []),
        ("hora exec fit.py --config model.py", ["fit.py", "model.py"], []),
        ("./train", ["./train"], []),
        ("/bin/true train", [], []),
    ],
)
def test_scripts_of_a_command(folder, command, scripts, required):
    write_program(folder / "train", "")
    assert scripts_of(command.split()) == scripts
    assert required_files(command.split()) == required
