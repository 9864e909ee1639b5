"""The tiers, the stages of .ci/run, and the check that the stages execute every test."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[4]

pytestmark = pytest.mark.torch_independent

TIERED = """
import pytest
pytestmark = pytest.mark.extended
def test_file(): pass
@pytest.mark.parametrize("x", [0, pytest.param(1, marks=pytest.mark.full)])
@pytest.mark.basic
def test_case(x): pass
@pytest.mark.basic
@pytest.mark.slow
def test_slow(): pass
"""
SKIPPING = """
import pytest
def test_passes(): pass
def test_gpu(): pytest.skip("needs a GPU")
@pytest.mark.skip(reason="needs Java")
def test_java(): pass
"""
CTEST = r"""
add_test(a/A.Passes true)
add_test(a/A.Gpu printf "a.cc:1: Skipped\nneeds a GPU\n")
add_test(a/A.Gloo printf "a.cc:2: Skipped\nneeds Gloo\n")
add_test(a/A.Off true)
set_tests_properties(a/A.Gpu a/A.Gloo PROPERTIES SKIP_REGULAR_EXPRESSION Skipped)
set_tests_properties(a/A.Off PROPERTIES DISABLED ON)
"""


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    """Enters a repository with hora's CI scripts, in which `make $FAILING` is the only failure."""
    monkeypatch.chdir(tmp_path)
    for folder in (".ci", "tools", "tests", "bin"):
        os.mkdir(folder)
    for name in (".ci/run", "tools/check_executed.py", "conftest.py"):
        shutil.copy(ROOT / name, name)
    Path("tools/allowed_skips.txt").write_text("# Hardware\n\n: needs a GPU$\n")
    Path("bin/make").write_text('#!/bin/sh\necho "$1" >>targets\n[ "$1" != "$FAILING" ]\n')
    Path("bin/make").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path / "bin"), prepend=os.pathsep)
    monkeypatch.setenv("VENV", sys.prefix)
    monkeypatch.setenv("PYTHONPATH", str(ROOT / "tests/python"))
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.delenv("SYSTEMS", raising=False)  # make test-systems also runs these tests
    subprocess.run(["git", "init", "--quiet"], check=True)
    subprocess.run(["git", "add", "conftest.py"], check=True)


def run(*argv, code=0, **variables):
    env = os.environ | variables
    done = subprocess.run(argv, env=env, capture_output=True, text=True, check=False)
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr


def run_pytest(stage, *options):
    """Returns the names of the tests that have passed."""
    output = run(sys.executable, "-m", "pytest", "-rp", *options, TEST_RECORDS=stage)
    return re.findall(r"PASSED \S+::(\S+)", output)


def unexecuted(*stages, code=1):
    for stage in stages:
        Path(stage, "passed").write_text("1\n")
    output = run(sys.executable, "tools/check_executed.py", ".", "1", *stages, code=code)
    return dict(re.findall(r"no stage has executed (\S+): (.*)", output))


def test_nearest_marker_selects_the_tier_and_the_tiers_execute_all_tests():
    Path("tests/test_a.py").write_text(TIERED)
    Path("tests/test_b.py").write_text("def test_unmarked(): pass")
    assert run_pytest("a", "--tier=basic", "--slow") == ["test_case[0]", "test_unmarked"]
    assert run_pytest("b", "--tier=extended", "--tier=full") == ["test_file", "test_case[1]"]
    assert unexecuted("a", "b") == {"tests/test_a.py::test_slow": "not selected"}
    assert run_pytest("c", "--tier=full", "--slow") == ["test_case[1]", "test_slow"]
    assert unexecuted("a", "b", "c", code=0) == {}


def test_check_reports_skipped_tests_and_files_that_no_stage_collects():
    Path("tests/test_a.py").write_text(SKIPPING)
    Path("tests/test_b.py").write_text(
        "import pytest\npytest.importorskip('extra', reason='no extra')\ndef test_b(): pass"
    )
    Path("tests/test_c.py").write_text("def test_c(): pass")
    run_pytest("a", "--ignore=tests/test_c.py")
    java = {"tests/test_a.py::test_java": "needs Java"}
    files = {"tests/test_b.py": "no extra", "tests/test_c.py": "not collected"}
    assert unexecuted("a") == java | files
    Path("extra.py").touch()
    run_pytest("b")
    assert unexecuted("a", "b") == java


@pytest.mark.skipif(not shutil.which("ctest"), reason="needs ctest")
def test_check_reports_skipped_and_disabled_cpp_tests(tmp_path):
    Path("CTestTestfile.cmake").write_text(CTEST)
    os.mkdir("a")
    run("ctest", "--output-junit", tmp_path / "a/cpp.xml")
    assert unexecuted("a") == {"a/A.Gloo": "needs Gloo", "a/A.Off": "disabled"}


def test_full_run_makes_each_stage_once():
    *stages, _ = run(".ci/run", "--list").split()
    run(".ci/run", "--full")
    made = Path("targets").read_text().split()
    targets = re.findall(r"(?m)^([\w-]+):.*## ", (ROOT / "Makefile").read_text())
    assert len(made) == len(set(made))
    assert set(stages) <= set(made) <= set(targets)


def test_separate_stages_must_all_pass_on_the_current_sources():
    *stages, check = run(".ci/run", "--list").split()
    run(".ci/run", *stages)
    run(".ci/run", "fuzz", FAILING="fuzz", code=1)
    assert re.findall(r"stage (\S+) has not", run(".ci/run", check, code=1)) == ["fuzz"]
    run(".ci/run", "fuzz", check)
    Path("conftest.py").write_text("")
    assert run(".ci/run", check, code=1).count("on other sources") == len(stages)


@pytest.mark.parametrize(
    "stage", ["test", "docs", "check-sources"], ids=["foreground", "background", "later background"]
)
def test_failed_stage_fails_the_run(stage):
    assert f"{stage} (failed)" in run(".ci/run", FAILING=stage, code=1)


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
@pytest.mark.skipif(not Path("/proc/self/autogroup").exists(), reason="the kernel has no autogroup")
def test_only_background_stages_run_in_a_session_of_low_priority():
    Path("bin/make").write_text('#!/bin/sh\ncat /proc/self/autogroup >"$1.priority"\n')
    own_priority = Path("/proc/self/autogroup").read_text()
    run(".ci/run")
    assert Path("docs.priority").read_text().endswith(" nice 19\n")
    assert Path("test.priority").read_text() == own_priority


def test_unknown_stage_is_rejected_before_any_stage_runs():
    assert "unknown stage 'asna'" in run(".ci/run", "fuzz", "asna", code=2)
    assert not Path("targets").exists()


def test_selection_of_systems_does_not_count_as_the_whole_stage():
    assert "make test-systems" in run(".ci/run", "test-systems", SYSTEMS="uv", code=2)
    assert not Path("build/test-records/test-systems/passed").exists()
