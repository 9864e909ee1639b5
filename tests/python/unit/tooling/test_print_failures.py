"""The part of a pytest log that tools/run_python_tests.sh prints after a failure."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.torch_independent

SCRIPT = Path(__file__).resolve().parents[4] / "tools" / "print_failures.sh"
TESTS = """
import pytest

@pytest.fixture
def broken():
    raise OSError("no disk")

def test_setup(broken): pass

def test_sum():
    assert 1 + 1 == 3

@pytest.mark.parametrize("number", range(250))
def test_skipped(number):
    pytest.skip(f"reason {number}")
"""


def printed(log: Path) -> str:
    return subprocess.run([SCRIPT, log], capture_output=True, text=True, check=True).stdout


def test_failed_assertions_are_printed_without_the_skipped_tests(tmp_path):
    (tmp_path / "test_example.py").write_text(TESTS)
    with (tmp_path / "log").open("w") as log:
        subprocess.run(
            [sys.executable, "-m", "pytest", "-ra"], cwd=tmp_path, stdout=log, check=False
        )
    text = printed(tmp_path / "log")
    for part in (">       assert 1 + 1 == 3", "E       OSError: no disk", "1 failed, 250 skipped"):
        assert part in text
    assert "SKIPPED" not in text


def test_end_of_the_log_is_printed_if_pytest_was_killed(tmp_path):
    (tmp_path / "log").write_text("test_example.py ..F\nFatal Python error: Aborted\n")
    assert "Fatal Python error" in printed(tmp_path / "log")
