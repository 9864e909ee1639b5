"""The tiers, the stages of .ci/run and their inputs, and the checks for omitted tests."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[4]
sys.path.insert(0, str(ROOT / "tools"))

import stage_inputs  # noqa: E402

pytestmark = pytest.mark.torch_independent

RECORDS = Path("build/stage-inputs")
PREPARATIONS = {"setup", "install", "install-ecosystem-ci", "build-cuda-simulator", "build-tsan-ci"}
SOURCE_CHECKS = {"docs", "check-sources"}
MANUAL_STAGES = {"test-manual", "test-manual-rest"}
RELEASE_STAGES = {"test-slow", "test-slurm", "test-ecosystem", "test-systems"}
CPP_STAGES = {
    "check-headers", "check-locks", "tsan-ci", "asan-ci", "fuzz", "test-cpp-extended", "test-arm",
}  # fmt: skip
STAGES = subprocess.check_output([ROOT / ".ci/run", "--list"], text=True).split()
CODE_STAGES = set(STAGES) - MANUAL_STAGES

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
def test_gpu(): pytest.skip("needs a GPU")
def test_release(): pytest.skip("the torchfrtrace of PyTorch 2.11 rejects the records of Gloo")
@pytest.mark.skip(reason="Java is not installed")
def test_java(): pass
def test_gloo(): pytest.skip("hora_gloo.so is not built")
def test_framework(): pytest.importorskip("absent_framework")
def test_simulator(): pytest.skip("PyTorch finds no GPU here")
"""


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    """Enters a repository with hora's CI scripts, in which `make $FAILING` is the only failure."""
    monkeypatch.chdir(tmp_path)
    for folder in (".ci", "tools", "tests", "bin"):
        os.mkdir(folder)
    for name in (".ci/run", "tools/check_selected.py", "tools/stage_inputs.py", "conftest.py"):
        shutil.copy(ROOT / name, name)
    # At the lowest priority, the background stages would get no CPU time on a busy machine.
    script = Path(".ci/run")
    script.write_text(re.sub(r"(nice -n|echo) 19 ", r"\1 1 ", script.read_text()))
    Path(".gitignore").write_text("/build\n/targets\n__pycache__\n")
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


def run_pytest(*options):
    """Returns the names of the tests that have passed."""
    return re.findall(r"PASSED \S+::(\S+)", run(sys.executable, "-m", "pytest", "-rp", *options))


def write(name, text="changed"):
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    Path(name).write_text(text)
    stage_inputs.read_sources.cache_clear()


def record_pass(*stages):
    stage_inputs.read_sources.cache_clear()
    for stage in stages:
        (RECORDS / stage).mkdir(parents=True, exist_ok=True)
        stage_inputs.start(RECORDS, stage)
        stage_inputs.finish(RECORDS, stage)


def due_stages():
    stage_inputs.read_sources.cache_clear()
    return {stage for stage in STAGES if stage_inputs.reason_to_run(RECORDS, stage)}


def made_by(*arguments):
    """Returns the stages that .ci/run has made, and its output."""
    Path("targets").unlink(missing_ok=True)
    output = run(".ci/run", *arguments)
    return set(Path("targets").read_text().split()) - PREPARATIONS, output


def test_nearest_marker_selects_the_tier():
    Path("tests/test_a.py").write_text(TIERED)
    Path("tests/test_b.py").write_text("def test_unmarked(): pass")
    assert run_pytest("--tier=basic", "--slow") == ["test_case[0]", "test_unmarked"]
    assert run_pytest("--tier=extended", "--tier=full") == ["test_file", "test_case[1]"]
    assert run_pytest("--tier=full", "--slow") == ["test_case[1]", "test_slow"]


@pytest.mark.parametrize(
    ("installed", "failed"),
    [
        ("", set()),
        ("setup", {"java", "gloo"}),
        ("frameworks", {"framework"}),
        ("setup simulator", {"java", "gloo", "simulator"}),
    ],
)
def test_skip_fails_only_for_lack_of_an_installed_dependency(installed, failed):
    write("tests/test_a.py", SKIPPING)
    output = run(sys.executable, "-m", "pytest", TEST_INSTALLED=installed, code=int(bool(failed)))
    assert set(re.findall(r"(?:FAILED|ERROR) \S+::test_(\w+)", output)) == failed
    assert f"{6 - len(failed)} skipped" in output


def test_file_must_not_be_skipped_for_lack_of_an_installed_dependency():
    write("tests/test_a.py", "import pytest\npytest.importorskip('absent_framework')")
    output = run(sys.executable, "-m", "pytest", TEST_INSTALLED="frameworks", code=2)
    assert "must not be skipped: could not import 'absent_framework'" in output


def test_stages_require_the_dependencies_of_the_setup(monkeypatch):
    monkeypatch.delenv("TEST_INSTALLED", raising=False)
    write("bin/make", '#!/bin/sh\necho "$1 requires $TEST_INSTALLED"\n')
    assert "fuzz requires setup" in run(".ci/run", "fuzz")


def test_check_reports_the_files_that_no_stage_selects():
    slow = "import pytest\n@pytest.mark.slow\ndef test_a(): pass"
    write("tests/python/unit/test_tiered.py", TIERED)
    write("tests/python/unit/test_skipped.py", "import pytest\npytest.importorskip('absent')")
    write("tests/python/unit/test_import.py", "import absent")
    write("tests/python/launch/test_slow.py", slow)
    unselected = {
        "tests/new_folder/test_a.py": "\ndef test_a(): pass",
        "tests/python/unit/test_empty.py": "",
        "tests/python/unit/test_slow.py": slow,
    }
    for name, text in unselected.items():
        write(name, text)
    output = run(sys.executable, "tools/check_selected.py", code=1)
    assert re.findall(r"no stage selects a test of (\S+)\. ", output) == list(unselected)


def test_full_run_makes_each_stage_once_and_then_only_those_with_changed_inputs():
    run(".ci/run", "--full")
    made = Path("targets").read_text().split()
    rules = (ROOT / "Makefile").read_text() + (ROOT / "tools/ci_stages.mk").read_text()
    assert sorted(made) == sorted(CODE_STAGES | PREPARATIONS)
    assert {*made, *STAGES} <= set(re.findall(r"(?m)^([\w-]+):", rules))
    write("CHANGELOG.md")
    made, output = made_by("--full")
    assert made == SOURCE_CHECKS | MANUAL_STAGES
    assert "skipped fuzz, because it has passed on the same inputs" in output
    assert "running docs, because its inputs have changed since it passed: CHANGELOG.md" in output


def test_passed_stages_run_again_if_they_are_named_or_forced():
    record_pass(*STAGES)
    assert made_by("fuzz", "test-manual")[0] == {"fuzz", "test-manual"}
    assert made_by("--force")[0] == set(STAGES[: STAGES.index("test-manual")])
    assert due_stages() == set()


def test_stage_is_due_after_a_failure_and_after_a_change_of_the_makefile():
    record_pass(*STAGES)
    run(".ci/run", "fuzz", FAILING="fuzz", code=1)
    assert due_stages() == {"fuzz"}
    run(".ci/run", "fuzz")
    assert due_stages() == set()
    write("Makefile")
    assert due_stages() == CODE_STAGES


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("docs/guides/training.md", SOURCE_CHECKS | MANUAL_STAGES),
        (".github/workflows/nightly.yml", SOURCE_CHECKS | {"test-package"}),
        ("tests/cpp/net/a_test.cc", SOURCE_CHECKS | CPP_STAGES | {"test-core", "test-package"}),
        (
            "python/hora/torch/optimizer/a.py",
            CODE_STAGES - CPP_STAGES - {"test-core", "test-slurm", "test-systems"},
        ),
        ("python/hora/elastic/a.py", CODE_STAGES - CPP_STAGES - RELEASE_STAGES),
        ("python/hora/keras/a.py", CODE_STAGES - CPP_STAGES - RELEASE_STAGES | {"test-ecosystem"}),
        ("python/hora/launch/a.py", CODE_STAGES - CPP_STAGES - {"test-systems"}),
        ("csrc/hora/net/a.cc", CODE_STAGES - {"test-slow", "test-slurm", "test-ecosystem"}),
        ("csrc/hora/kernels/a.cc", CODE_STAGES - {"test-slurm", "test-ecosystem"}),
        ("python/hora/version.py", CODE_STAGES),
        ("new_folder/a.md", CODE_STAGES),
    ],
)
def test_untracked_file_affects_the_stages_that_do_not_ignore_it(name, expected):
    record_pass(*CODE_STAGES)
    write(name)
    assert due_stages() == expected


def test_only_test_files_of_the_full_tier_affect_the_slow_tests():
    record_pass("test-slow")
    write("tests/python/parallel/test_a.py", "def test_a(): pass")
    assert "test-slow" not in due_stages()
    write("tests/python/parallel/test_a.py", TIERED)
    assert "test-slow" in due_stages()


@pytest.mark.parametrize("has_repository", [True, False])
@pytest.mark.parametrize(
    "command",
    ["echo >>conftest.py", "rm conftest.py", "mv conftest.py a.py", "chmod +x conftest.py"],
)
def test_uncommitted_change_repeats_the_stage(command, has_repository):
    if not has_repository:
        shutil.rmtree(".git")
    record_pass("test-package")
    write("build/output")
    assert "test-package" not in due_stages()
    run("sh", "-c", command)
    assert "test-package" in due_stages()


def test_other_compiler_repeats_the_stages(monkeypatch):
    record_pass(*STAGES)
    monkeypatch.setenv("CXX", "other++")
    assert due_stages() == CODE_STAGES


def test_commit_repeats_the_stage_that_tests_the_last_commit():
    record_pass(*STAGES)
    run("git", "add", "tools")
    run("git", "-c", "user.name=a", "-c", "user.email=a@b", "commit", "--no-gpg-sign", "-nm", "a")
    assert due_stages() == {"test-systems"}


def test_stage_has_passed_on_neither_version_of_a_file_that_changes_meanwhile():
    write("a.cc", "before")
    write("bin/make", '#!/bin/sh\n[ "$1" != fuzz ] || echo after >a.cc\n')
    run(".ci/run", "fuzz")
    assert "fuzz" in due_stages()
    write("a.cc", "before")
    assert "fuzz" in due_stages()


@pytest.mark.allow_stderr(r"CalledProcessError: Command .?\[.git.")
def test_stage_runs_without_a_record_if_git_fails():
    record_pass(*STAGES)
    write("bin/git", "#!/bin/sh\nexit 1\n")
    Path("bin/git").chmod(0o755)
    made, output = made_by()
    assert {"docs", "test-core", "tsan-ci"} <= made
    assert "cannot record the inputs of test-core," in output
    assert not (RECORDS / "test-core/passed").exists()


def test_ignored_patterns_match_files_of_the_repository():
    patterns = {each for group in stage_inputs.IGNORED.values() for each in group}
    assert set(stage_inputs.IGNORED) == CODE_STAGES - SOURCE_CHECKS
    for pattern in patterns:
        glob = pattern.removeprefix("!").replace("/*/", "/**/").replace("/*.py", "/**/*.py")
        assert any(ROOT.glob(glob)), pattern


@pytest.mark.parametrize(
    "stage",
    ["test-core", "docs", "check-sources"],
    ids=["foreground", "background", "later background"],
)
def test_failed_stage_fails_the_run(stage):
    assert f"{stage} (failed)" in run(".ci/run", FAILING=stage, code=1)


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
@pytest.mark.skipif(not Path("/proc/self/autogroup").exists(), reason="the kernel has no autogroup")
def test_only_background_stages_run_in_a_session_of_low_priority():
    Path("bin/make").write_text('#!/bin/sh\ncat /proc/self/autogroup >"$1.priority"\n')
    own_priority = Path("/proc/self/autogroup").read_text()
    run(".ci/run")
    assert Path("docs.priority").read_text().endswith(" nice 1\n")  # instead of 19; see project
    assert Path("test-core.priority").read_text() == own_priority


def test_unknown_stage_is_rejected_before_any_stage_runs():
    assert "unknown stage 'asna'" in run(".ci/run", "fuzz", "asna", code=2)
    assert not Path("targets").exists()


def test_selection_of_systems_does_not_count_as_the_whole_stage():
    assert "make test-systems" in run(".ci/run", "test-systems", SYSTEMS="uv", code=2)
    assert not Path("build/stage-inputs/test-systems/passed").exists()
