"""Tests the order of the commands of tools/setup_python.sh, with a mock interpreter."""

import os
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[4]

pytestmark = pytest.mark.torch_independent

# Logs the start and the end of each command, and answers the script's queries.
PYTHON = """#!/usr/bin/env bash
venv=$(dirname "$0")/..
echo "start $*" >>"$venv/log"
case $* in
  *sysconfig*) echo "$venv" ;;
  *requirements.py* | *build_backend.py*) echo package ;;
esac
echo "end $*" >>"$venv/log"
"""


@pytest.mark.parametrize(
    ("purpose", "modules"), [("run", ["torch"]), ("test", ["torch", "sklearn.datasets"])]
)
def test_packages_are_imported_only_after_the_last_installation(tmp_path, purpose, modules):
    (tmp_path / "bin").mkdir()
    (python := tmp_path / "bin/python").write_text(PYTHON)
    python.chmod(0o755)
    command = ["tools/setup_python.sh", purpose, tmp_path]
    env = os.environ | {"HORA_SETUP_ALL": "1"}
    subprocess.run(command, cwd=ROOT, env=env, check=True, timeout=60)

    log = (tmp_path / "log").read_text().splitlines()
    last_pip = max(index for index, line in enumerate(log) if line.startswith("end -m pip"))
    imports = [f"{event} -c import {name}" for name in modules for event in ("start", "end")]
    assert log[last_pip + 1 :] == imports
