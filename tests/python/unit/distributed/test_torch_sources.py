"""The functions that hora replaces in the installed PyTorch are versions that were reviewed."""

import subprocess
import sys
from pathlib import Path

import pytest
from hora._internal.torch_releases import NEWEST, OLDEST, release_of

TOOLS = Path(__file__).resolve().parents[4] / "tools"
sys.path.insert(0, str(TOOLS))

import torch_sources  # noqa: E402

pytestmark = pytest.mark.torch_version


def compare(prelude=""):
    program = f"""
import os, runpy
os.environ["TORCH_DEVICE_BACKEND_AUTOLOAD"] = "0"
{prelude}
runpy.run_path({torch_sources.__file__!r}, run_name="__main__")
"""
    command = [sys.executable, "-c", program]
    return subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)


def test_installed_pytorch_has_only_reviewed_versions():
    done = compare()
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.extended
def test_changed_function_is_reported():
    done = compare(
        "import torch.nn.parallel.distributed as m; m._sync_module_states = m._find_tensors"
    )
    assert done.returncode == 1
    assert [line.split()[0] for line in done.stdout.splitlines()[:-1]] == [
        "torch.nn.parallel.distributed._sync_module_states"
    ]


def test_only_code_counts():
    def commented():
        """A docstring."""
        # A comment.

        return 1

    assert torch_sources.source_of(commented) == "def commented():\n    return 1"


def test_tested_releases_are_the_reviewed_ones_and_the_ones_that_make_installs():
    reviewed = {release_of(one) for each in torch_sources.read_reviews().values() for one in each}
    assert reviewed == {(2, minor) for minor in range(OLDEST[1], NEWEST[1] + 1)}
    for name, release in (("oldest", OLDEST), ("newest", NEWEST)):
        requirements = TOOLS / "torch_releases" / name / "requirements.txt"
        pinned = requirements.read_text().split("\ntorch==")[1]
        assert release_of(pinned) == release
