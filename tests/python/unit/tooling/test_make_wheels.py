"""Tests how tools/make_wheels.sh selects Python interpreters."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

pytestmark = pytest.mark.torch_independent

ROOT = Path(__file__).resolve().parents[4]


@pytest.fixture
def find_pythons(tmp_path):
    """Runs find_pythons among fake interpreters; True marks one that can build extensions."""

    def find(pythons: dict[str, bool], *names: str) -> tuple[int, list[str]]:
        for path, is_complete in pythons.items():
            program = tmp_path / path
            program.parent.mkdir(parents=True, exist_ok=True)
            program.write_text(f"#!/bin/sh\nexit {int(not is_complete)}\n")
            program.chmod(0o755)
        done = subprocess.run(
            ["/bin/bash", "-c", f". tools/make_wheels.sh; find_pythons {' '.join(names)}"],
            cwd=ROOT,
            env={"PATH": str(tmp_path / "bin"), "PYENV_ROOT": str(tmp_path)},
            text=True,
            check=False,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        )
        return done.returncode, done.stdout.replace(f"{tmp_path}/", "").splitlines()

    return find


def test_default_selects_every_version_and_reports_missing_ones(find_pythons):
    code, output = find_pythons(
        {"bin/python3.9": True, "bin/python3.10": True, "bin/python3.13": True}
    )
    assert (code, output[:2]) == (0, ["bin/python3.10", "bin/python3.13"])
    assert output[2].endswith("python3.11 python3.12 python3.14 python3.15")


def test_broken_shim_is_skipped(find_pythons):
    pythons = {"bin/python3.12": False, "versions/3.12.1/bin/python3.12": True}
    assert find_pythons(pythons, "python3.12") == (0, ["versions/3.12.1/bin/python3.12"])


def test_missing_named_python_is_an_error(find_pythons):
    code, output = find_pythons({"bin/python3.12": True}, "python3.12", "python3.11")
    assert code == 1
    assert output[0] == "bin/python3.12"
    assert "python3.11 not found" in output[1]
