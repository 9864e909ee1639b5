"""An integration says at import that it cannot work with a release of its framework."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from hora._internal.framework_support import FRAMEWORKS, names_of
from regression import ALONE, needs, run
from support.jobs import launched

pytestmark = pytest.mark.full

_MODULES = "lightning", "transformers.trainer", "torchmetrics.wrappers", "rich.progress"
_TRAINERS = {"lightning": "lightning.pytorch", "transformers": "transformers"}
# Dies in step 10, and resumes from its own checkpoint unless hora has a commit.
_TRAINER_PROGRAM = """
import sys
sys.path.insert(0, {folder!r})
import {package}, restart_program
from other_releases import rename
{change}
restart_program.main(*sys.argv[1:])
"""
# Imports hora in a forked process for each release.
_KERAS_PROGRAM = """
import os, sys
sys.path.insert(0, {folder!r})
import keras, tensorflow, tf_keras
from other_releases import rename
for name in ["old", *sys.argv[2:]]:
    if os.fork() == 0:
        if name == "old":
            # TensorFlow selects its Keras modules by the major version, which must therefore stay.
            {package}.__version__ = {package}.__version__.partition(".")[0] + ".0.0"
        else:
            rename("{package}", name)
        try:
            import hora.tensorflow.keras
            print("imported with", name, flush=True)
        except ImportError as error:
            print("rejected:", error, flush=True)
        os._exit(0)
    os.wait()
"""


def identifiers(package):
    return sorted({name.rpartition(".")[2] for name in names_of(package)})


def restart(folder, library, change):
    """Returns the output and the result of a job that runs ``change`` before it imports hora."""
    program = _TRAINER_PROGRAM.format(
        folder=str(Path(__file__).parent), package=_TRAINERS[library], change=change
    )
    options = ["-np=1", "--max-restarts=1", "--commit-steps=1"]
    script = ["-c", program, str(folder), library, "own checkpoint", "10"]
    job = launched.run_forked(options, script, _MODULES)
    return job.output, torch.load(folder / "result-0.pt")


@pytest.fixture(scope="module")
def without_hora(tmp_path_factory):
    """Returns the result of each trainer after a restart without the import."""
    change = "sys.modules['hora.recovery.{}'] = sys"
    return {
        library: restart(tmp_path_factory.mktemp(library), library, change.format(library))[1]
        for library in _TRAINERS
    }


def assert_left_alone(folder, library, change, fault, expected):
    output, result = restart(folder, library, change)
    title, oldest, newest, _ = FRAMEWORKS[_TRAINERS[library]]
    first, second = (line for line in output.splitlines() if line.startswith("[0]! hora: "))
    assert first == second  # one line in each attempt
    assert f"hora.recovery.{library} has no effect" in first
    assert fault in first
    assert first.endswith(f"Install {title} {oldest} to {newest}")
    torch.testing.assert_close(result, expected, rtol=0, atol=0)


@needs("lightning", "transformers")
@pytest.mark.parametrize(
    ("library", "name"),
    [
        pytest.param(
            library, name, marks=[pytest.mark.basic] if name in ("_tr_loss", "advance") else []
        )
        for library, package in _TRAINERS.items()
        for name in identifiers(package)
    ],
)
def test_trainer_without_a_private_name_runs_as_without_hora(tmp_path, without_hora, library, name):
    change = f"rename({library!r}, {name!r})"
    assert_left_alone(tmp_path, library, change, f".{name}", without_hora[library])


@needs("lightning", "transformers")
@pytest.mark.basic
@pytest.mark.parametrize(("library", "old"), [("lightning", "2.1.4"), ("transformers", "4.56.2")])
def test_old_trainer_runs_as_without_hora(tmp_path, without_hora, library, old):
    change = f"{_TRAINERS[library]}.__version__ = {old!r}"
    assert_left_alone(tmp_path, library, change, f"{old} is older", without_hora[library])


@needs("lightning", "transformers")
@pytest.mark.parametrize("library", _TRAINERS)
def test_newer_trainer_with_all_names_resumes_from_its_commit(tmp_path, library):
    output, _ = restart(tmp_path, library, f"{_TRAINERS[library]}.__version__ = '10.0.0.dev0'")
    assert "hora: resuming from the commit of step 9" in output


@needs("lightning", "transformers")
@pytest.mark.basic
def test_older_trainer_resumes_without_a_name_of_later_releases(tmp_path):
    change = "lightning.pytorch.__version__ = '2.5.1'\n"
    change += "rename('lightning', '_broadcast_sigterm_tensor')"
    output, _ = restart(tmp_path, "lightning", change)
    assert "hora: resuming from the commit of step 9" in output


@needs("keras", "tensorflow", "tf_keras")
@pytest.mark.timeout(300)
@pytest.mark.parametrize("package", ["keras", "tensorflow", "tf_keras"])
def test_import_fails_without_a_private_name_and_reports_an_old_release(tmp_path, package):
    program = tmp_path / "program.py"
    names = identifiers(package)
    program.write_text(_KERAS_PROGRAM.format(folder=str(Path(__file__).parent), package=package))
    output = run(ALONE, str(program), tmp_path, *names)
    assert output.count(".0.0 is older than the tested releases") == 1, output
    assert "imported with old" in output
    errors = [line for line in output.splitlines() if line.startswith("rejected:")]
    assert len(errors) == len(names), output
    for name, error in zip(names, errors, strict=True):
        assert f".{name}" in error and f"Install {FRAMEWORKS[package].title}" in error
