"""A job resumes from the stage files that an earlier version has written."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
from support.jobs import launched

pytestmark = pytest.mark.extended

pytest.importorskip("torch")

RELEASED = Path(__file__).parents[2] / "release_format_5"


@pytest.mark.cpu_bound
@pytest.mark.parametrize("size", [1, 2])
def test_job_skips_the_stored_stages_and_continues_the_last(tmp_path, size):
    directory = shutil.copytree(RELEASED / "keep_in", tmp_path / "checkpoints")
    script = [str(RELEASED / "stages.py"), str(directory), "6"]
    job = launched.run_forked(["-np", str(size)], script)
    # With a momentum of 0.5, n steps give the weight 2n - 2 + 2 ** (1 - n).
    assert [line[4:] for line in job.output.splitlines() if line.startswith("[0] ")] == [
        "0: warmup gives 2.5 and leaves 2.5",
        "1: main gives 6.125 and leaves 6.125",
        "decay starts at step 5",
        "2: decay gives 10.0312 and leaves 10.0312",
    ], job.output
