"""Under ``--replace-gloo``, the ranks of a trainer train together, or hora names the setting."""

from __future__ import annotations

import re
import sys
from pathlib import Path

import pytest
from regression import DEADLINE_S, TORCHRUN, horarun, needs, run

pytestmark = [pytest.mark.full, pytest.mark.timeout(DEADLINE_S)]

PROGRAM = str(Path(__file__).with_name("separate_program.py"))
REPLACING = horarun("--replace-gloo")
WARNING = r"hora: (.*) uses only 1 of the job's 2 ranks, so each rank trains its own model\. (.*)"
DEVICES = "devices (ranks per host) and num_nodes so that their product is 2"


def case(library, *values, marks=()):
    return pytest.param(library, *values, marks=[needs(library.partition(".")[0]), *marks])


@pytest.mark.parametrize(
    ("library", "title", "setting"),
    [
        case("accelerate", "Accelerate", "cpu=True to Accelerator", marks=[pytest.mark.basic]),
        case("transformers", "Accelerate", "use_cpu=True to the TrainingArguments"),
        case("lightning", "Lightning's Trainer", DEVICES),
        case("pytorch_lightning", "Lightning's Trainer", DEVICES),
        case("lightning.fabric", "Fabric", DEVICES),
        case("lightning_fabric", "Fabric", DEVICES),
    ],
)
@pytest.mark.allow_stderr("uses only 1 of the job's 2 ranks")
def test_script_without_the_setting_gets_one_warning(tmp_path, library, title, setting):
    output = run(REPLACING, PROGRAM, tmp_path, library)
    assert output.count("the library uses 1 of the ranks") == 2
    ((subject, fix),) = re.findall(WARNING, output)
    assert subject == title and setting in fix


@pytest.mark.parametrize(
    "library",
    [case("accelerate"), case("transformers"), case("lightning"), case("lightning.fabric")],
)
def test_script_with_the_setting_uses_all_ranks_without_a_warning(tmp_path, library):
    output = run(REPLACING, PROGRAM, tmp_path, library, "together")
    assert output.count("the library uses 2 of the ranks") == 2
    assert "its own model" not in output


@needs("accelerate")
def test_variable_that_the_warning_names_needs_no_edit(tmp_path):
    launcher = (*REPLACING[:-1], "-x", "ACCELERATE_USE_CPU=true", sys.executable)
    output = run(launcher, PROGRAM, tmp_path, "accelerate")
    assert output.count("the library uses 2 of the ranks") == 2
    assert "its own model" not in output


@needs("accelerate")
@pytest.mark.allow_stderr("uses only 1 of the job's 2 ranks")
def test_warning_also_appears_under_torchrun(tmp_path, monkeypatch):
    monkeypatch.setenv("HORA_REPLACE_GLOO", "1")
    assert len(re.findall(WARNING, run(TORCHRUN, PROGRAM, tmp_path, "accelerate"))) == 1


@needs("accelerate")
def test_job_of_one_rank_gets_no_warning(tmp_path):
    launcher = horarun("--replace-gloo", ranks=1)
    assert "its own model" not in run(launcher, PROGRAM, tmp_path, "accelerate")
