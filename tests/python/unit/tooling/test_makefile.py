"""Tests which installation each Make target selects, and the targets of the GitHub workflows."""

import os
import re
import subprocess
from pathlib import Path

import pytest
import yaml

ROOT = Path(__file__).resolve().parents[4]

pytestmark = pytest.mark.torch_independent


def installations(venv: Path, stamps: list[str], *arguments: str) -> list[str]:
    """Returns the kinds of installation that make would run, given up-to-date stamp files."""
    for stamp in ["setup", *stamps]:
        (venv / f".hora-{stamp}").touch()
    env = {name: value for name, value in os.environ.items() if not name.startswith("MAKE")}
    command = ["make", "--dry-run", "--no-builtin-rules", f"VENV={venv}", *arguments]
    output = subprocess.check_output(command, cwd=ROOT, env=env, text=True)
    return [
        "editable" if "--editable" in line else "regular" if "PLUGINS=ON" in line else "demo"
        for line in output.splitlines()
        if line.startswith("tools/install.sh")
    ]


PYTHON_EDIT = "--what-if=python/hora/runtime.py"
CPP_EDIT = "--what-if=csrc/hora/engine/engine.cc"


@pytest.mark.parametrize(
    ("stamps", "arguments", "expected"),
    [
        ([], ["run"], ["demo"]),
        ([], ["develop", "run"], ["editable"]),
        (["run-install"], ["test-quick"], ["regular"]),
        (["install"], ["run"], []),
        (["install"], ["test-quick", PYTHON_EDIT], ["regular"]),
        (["install"], ["develop"], ["editable"]),
        (["develop"], ["run", "test-quick", PYTHON_EDIT], []),
        (["develop"], ["run", "test-quick", CPP_EDIT], ["editable"]),
        (["develop"], ["install", "test-quick"], ["regular"]),
    ],
)
def test_targets_update_the_selected_installation(tmp_path, stamps, arguments, expected):
    assert installations(tmp_path, stamps, *arguments) == expected


def test_workflows_run_only_existing_make_targets():
    targets = set(re.findall(r"^([\w-]+):.*## ", (ROOT / "Makefile").read_text(), re.MULTILINE))
    commands = [
        step["run"]
        for path in (ROOT / ".github/workflows").glob("*.yml")
        for job in yaml.safe_load(path.read_text())["jobs"].values()
        for step in job["steps"]
        if "run" in step
    ]
    assert commands
    for command in commands:
        program, *words = re.sub(r"\$\{\{.*?\}\}", "", command).split()
        assert program == "make", command
        assert {word for word in words if "=" not in word} <= targets, command
