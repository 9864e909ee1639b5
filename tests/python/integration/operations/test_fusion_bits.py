"""The result of an allreduce over the network does not depend on which tensors were fused."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from support.jobs import launched

pytestmark = pytest.mark.extended

pytest.importorskip("torch")

DEADLINE_S = 110
CASES = ("plain", "BF16", "Int8", "TopK", "Adasum")

SCRIPT = str(Path(__file__).with_name("fusion_bits_program.py"))


@pytest.fixture(scope="module")
def differing_elements() -> dict[str, str]:
    options = ("-np", "5", "--backend", "flat-tcp", "-x", "OMP_NUM_THREADS=1")
    job = launched.run_forked(options, [SCRIPT], timeout_s=DEADLINE_S)
    return dict(re.findall(r"(\w+): (\d+) elements differ", job.stdout))


@pytest.mark.parametrize("case", CASES)
def test_fused_and_separate_tensors_have_the_same_bits(
    differing_elements: dict[str, str], case: str
) -> None:
    assert differing_elements[case] == "0"
