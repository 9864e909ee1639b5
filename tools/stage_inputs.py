#!/usr/bin/env python3
"""Decides whether a stage of .ci/run has passed on its current inputs.

The inputs of a stage are some variables, and all files that neither git nor the stage ignores,
whether or not they are committed. A new file is thus an input until a pattern below matches it.

Usage: tools/stage_inputs.py COMMAND RECORDS STAGE   (in the root of the repository)
COMMAND is one of:
  check    prints why the stage must run, or prints why it need not and exits with status 0
  start    records the inputs in the folder RECORDS/STAGE
  finish   records that the stage has passed
"""

import hashlib
import json
import os
import re
import subprocess
import sys
import tempfile
from fnmatch import fnmatchcase
from functools import cache
from pathlib import Path

Digests = dict[str, str]  # by the path of a file, or by "$" and the name of a variable

# These variables select what is built or tested.
VARIABLES = ("PYTHON", "VENV", "TORCH", "CC", "CXX", "CMAKE_ARGS", "PYTEST_ADDOPTS", "GTEST_FILTER")
VERSION = "python/hora/version.py"  # no stage ignores it, so each stage runs once per release


def below(parent: str, folders: str) -> tuple[str, ...]:
    """Returns patterns for the contents of some folders of ``parent``."""
    return tuple(f"{parent}/{folder}/*" for folder in folders.split())


# In a pattern, "*" also matches "/". A pattern that starts with "!" is an exception to the others.
MANUAL = (
    *("docs/*", "mkdocs.yml", "benchmarks/results/*", "tests/cuda_simulator/README.md"),
    *("README.md", "CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md"),
)
# Only the stage "test-package" tests the other files of this group.
NOT_CODE = (*MANUAL, ".github/*", "tools/check_selected.py")
CPP_STAGE = (
    *NOT_CODE,
    *("python/*", "conftest.py", "examples/*.py", "benchmarks/*.py"),
    *below("tests", "python chaos cuda_simulator release systems typing"),
)
PYTHON_STAGE = (*NOT_CODE, *below("tests", "cpp fuzz release typing"))
TEST_FOLDERS = (*below("tests/python", "unit launch parallel integration"), "tests/chaos/*")
# The other stages test these files on each commit, so the longest stages need not repeat that.
RELEASE_STAGE = (
    *PYTHON_STAGE,
    *("csrc/*", "include/*", "cmake/*", "CMakeLists.txt", "benchmarks/goals/*"),
    *below("python/hora", "compat config core data diagnosis elastic legacy_c10d probes"),
    "python/hora/torch_patches/*",
    *below("tests", "gpu cuda_simulator systems"),
)

# The files that each stage ignores. A stage that is not listed ignores none.
IGNORED: dict[str, tuple[str, ...]] = {
    "test-core": (
        *NOT_CODE,
        *below("python/hora", "torch integrations cli/verify"),
        *below("tests/python", "unit parallel integration ecosystem"),
        *below("tests", "chaos cuda_simulator release systems typing"),
        *("tests/gpu/*.py", "benchmarks/goals/*"),
    ),
    "test-package": MANUAL,
    **dict.fromkeys(["check-headers", "check-locks"], CPP_STAGE),
    **dict.fromkeys(["tsan-ci", "asan-ci", "fuzz", "test-cpp-extended", "test-arm"], CPP_STAGE),
    **dict.fromkeys(["test-newest-ci", "test-newest-rest", "test-torch-version"], PYTHON_STAGE),
    **dict.fromkeys(["test-oldest", "test-oldest_api"], PYTHON_STAGE),
    **dict.fromkeys(
        ["test-cuda-ci", "test-cuda-rest", "test-ecosystem-ci"],
        (*PYTHON_STAGE, "tests/python/unit/*"),
    ),
    "test-install": (*PYTHON_STAGE, "tests/python/*", "tests/chaos/*"),
    # Its subject is hora.torch, convergence and the launchers.
    "test-slow": (
        *RELEASE_STAGE,
        *below("python/hora", "frameworks integrations keras ray ray_spark spark tensorflow"),
        *below("tests/python", "unit ecosystem"),
        *below("!csrc/hora", "kernels membership parameter_server"),
        "!tests/python/ecosystem/*kubernetes_cluster*",
    ),
    # Its subject is the launcher and the rendezvous.
    "test-slurm": (
        *RELEASE_STAGE,
        *TEST_FOLDERS,
        *below("python/hora", "frameworks integrations keras ray ray_spark spark tensorflow torch"),
        *("tests/python/ecosystem/*", "!csrc/hora/membership/*", "!tests/*/test_slurm.py"),
    ),
    # Its subject is hora.torch and the integrations with other frameworks.
    "test-ecosystem": (
        *RELEASE_STAGE,
        *TEST_FOLDERS,
        *("!tests/*/test_arrays.py", "!tests/*/test_module_aliases.py"),
        "!tests/*/test_public_api.py",
    ),
    # Its subject is the compilation and the installation.
    "test-systems": (
        *PYTHON_STAGE,
        *TEST_FOLDERS,
        *("python/hora/*", "tests/python/ecosystem/*", "benchmarks/*"),
        *below("tests", "gpu cuda_simulator"),
    ),
}
# Each of these stages repeats the tests of the manual for other stages, which ignore the manual.
MANUAL_STAGES = {
    "test-manual": ("test-core", "test-package", "test-newest-ci"),
    "test-manual-rest": ("test-slow", "test-ecosystem"),
}


def matches(path: str, patterns: tuple[str, ...]) -> bool:
    """Returns whether a pattern matches the path, and no exception does."""
    found = [each for each in patterns if fnmatchcase(path, each.removeprefix("!"))]
    return bool(found) and not any(each.startswith("!") for each in found)


def is_input(path: str, stage: str) -> bool:
    """Returns whether a change to the file or variable makes the stage run again."""
    if stage in MANUAL_STAGES:
        return matches(path, MANUAL)
    return path == VERSION or not matches(path, IGNORED.get(stage, ()))


def git(*arguments: str, check: bool = True) -> list[str]:
    """Returns the items of git's output, which null characters separate."""
    done = subprocess.run(["git", *arguments], capture_output=True, check=check)
    return [os.fsdecode(item) for item in done.stdout.split(b"\0") if item]


def list_files() -> list[str]:
    """Returns the tracked files, and the other files that git does not ignore."""
    command = ("ls-files", "-z", "--cached", "--others", "--exclude-standard")
    if Path(".git").exists() and (files := git(*command, check=False)):
        return files
    with tempfile.TemporaryDirectory() as empty:  # git applies .gitignore only with a repository
        git("init", "--bare", "--template=", empty)
        return git(f"--git-dir={empty}", "--work-tree=.", *command)


def checksum(content: bytes) -> str:
    """Returns a short hash."""
    return hashlib.sha256(content).hexdigest()[:16]


@cache
def read_sources() -> Digests:
    """Returns the digests of all files and variables."""
    digests = {f"${name}": os.environ[name] for name in VARIABLES if os.environ.get(name)}
    for name in list_files():
        if os.path.isfile(name):
            mode = "x" if os.access(name, os.X_OK) else ""
            digests[name] = checksum(Path(name).read_bytes()) + mode
        elif os.path.lexists(name):  # a link or a nested repository
            digests[name] = os.path.realpath(name)
    return digests


def sources_of(stage: str) -> Digests:
    """Returns the digests of the sources as the stage reads them."""
    digests = dict(read_sources())
    if stage == "test-systems":  # it clones the last commit
        for entry in git("ls-tree", "-rz", "HEAD", check=False):
            blob, name = entry.split("\t", 1)
            digests[name] = f"{digests.get(name)} {blob}"
    elif stage == "test-slow":  # it runs only the tests of the full tier
        for name in filter(re.compile(r"tests/.*/test_\w+\.py").fullmatch, read_sources()):
            if not re.search(rb"mark\.(slow|full)\b", Path(name).read_bytes()):
                del digests[name]
    return digests


def read_record(folder: Path) -> Digests:
    """Returns the digests of a stage's last run."""
    try:
        return json.loads((folder / "inputs").read_text())
    except (FileNotFoundError, ValueError):
        return {}


def differences(first: Digests, second: Digests) -> list[str]:
    """Returns the files and variables that were added, removed or changed."""
    return sorted({name for name, _ in first.items() ^ second.items()})


def reason_to_run(records: Path, stage: str) -> str:
    """Returns why the stage must run, or "" if it need not."""

    def changes_since(passed: str) -> list[str] | None:
        recorded = read_record(records / passed)
        if not (recorded and (records / passed / "passed").exists()):
            return None
        return [name for name in differences(recorded, sources_of(passed)) if is_input(name, stage)]

    changes = changes_since(stage)
    if changes == []:
        return ""
    if others := MANUAL_STAGES.get(stage):
        stale = [each for each in others if changes_since(each) != []]
        return f"{stale[0]} has not passed on the current manual" if stale else ""
    if changes is None:
        return "it has not passed"
    more = f" and {len(changes) - 1} more" if changes[1:] else ""
    return f"its inputs have changed since it passed: {changes[0]}{more}"


def check(records: Path, stage: str) -> int:
    """Prints whether the stage runs, and why. Returns 0 if it may be skipped."""
    if reason := reason_to_run(records, stage):
        print(f"ci: running {stage}, because {reason}")
        return 1
    why = "it has passed on the same inputs"
    if stage in MANUAL_STAGES:
        why = "its tests have passed on the same manual"
    print(f"ci: skipped {stage}, because {why}. To repeat it, run: .ci/run {stage}")
    return 0


def start(records: Path, stage: str) -> None:
    """Records the inputs with which the stage starts."""
    (records / stage / "inputs").write_text(json.dumps(sources_of(stage)))


def finish(records: Path, stage: str) -> None:
    """Records that the stage has passed, but on neither version of a file that has changed."""
    digests = read_record(records / stage)
    digests |= dict.fromkeys(differences(digests, sources_of(stage)), "changed during the stage")
    (records / stage / "inputs").write_text(json.dumps(digests))
    (records / stage / "passed").touch()


if __name__ == "__main__":
    commands = {"check": check, "start": start, "finish": finish}
    if len(sys.argv) != 4 or sys.argv[1] not in commands:
        sys.exit(__doc__)
    sys.exit(commands[sys.argv[1]](Path(sys.argv[2]), sys.argv[3]))
