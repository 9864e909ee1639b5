"""With every option, hora's work in a step is independent of the number of gradients."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from cuda_simulator.work_per_option import OPTIONS

pytestmark = pytest.mark.timeout(330)

# The gradient of each of the three ranks is its rank, and its weight is one more.
WEIGHTED_MEAN = (0 * 1 + 1 * 2 + 2 * 3) / 6
EXPECTED_GRADIENTS = {
    "sum": 3,
    "accumulation": 2,
    "assigned gradients": 0.5,
    "clipping": 0.5,
    "wrap_optimizer": 0.5,
}


@pytest.fixture(scope="module")
def report() -> dict:
    program = [sys.executable, "-m", "cuda_simulator.work_per_option"]
    job = subprocess.run(
        ["horarun", "-np", "3", "--no-prefix", *program],
        capture_output=True,
        text=True,
        timeout=300,
        check=False,
    )
    assert job.returncode == 0, job.stderr
    return json.loads(job.stdout.splitlines()[-1])


@pytest.mark.parametrize("option", OPTIONS)
def test_work_does_not_grow_with_the_number_of_gradients(report, option):
    few, many = report[option]
    expected = WEIGHTED_MEAN if OPTIONS[option].has_weight else EXPECTED_GRADIENTS.get(option, 1)
    assert many["gradients"] == [pytest.approx(expected, rel=1e-3)]
    if option == "groups":  # two groups share their call if they are ready together
        assert many["work"].pop("nccl_calls") <= 2 and few["work"].pop("nccl_calls") <= 2
    else:
        further_calls = OPTIONS[option].undeclared_passes + OPTIONS[option].has_statistics
        assert many["work"]["nccl_calls"] == 1 + further_calls
    assert many["work"] == few["work"]
    assert many["work"]["host_waits"] == (1 if option == "assigned gradients" else 0)
