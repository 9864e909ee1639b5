"""The result of an allreduce over the network does not depend on which tensors were fused."""

from __future__ import annotations

import re
import subprocess
import sys

import pytest
from fork_server import forked_python

pytest.importorskip("torch")

DEADLINE_S = 110
CASES = ("plain", "BF16", "Int8", "TopK", "Adasum")

# Timing decides which asynchronous calls are fused. This script runs both extremes.
SCRIPT = """
import torch
import hora.torch as hvd

def differing(case, **options):
    generator = torch.Generator().manual_seed(hvd.rank())
    shapes = [(331, 307), (3, 5), (332, 307), (40, 30), (333, 307), (334, 307)]
    dtype = torch.float64 if case == "Adasum" else torch.float32
    count = 0
    for _ in range(3):  # later steps depend on the residuals
        tensors = [torch.randn(shape, generator=generator, dtype=dtype) for shape in shapes]
        fused = hvd.grouped_allreduce(tensors, name=case, **options)
        for index, tensor in enumerate(tensors):
            separate = hvd.allreduce(tensor, name=f"{case}, tensor {index}", **options)
            count += int((separate != fused[index]).sum())
    return count

hvd.init()
for case, options in {
    "plain": {},
    "BF16": {"compression": hvd.BF16(min_numel=1)},
    "Int8": {"compression": hvd.Int8(min_numel=1)},
    "TopK": {"compression": hvd.TopK(share=0.1, min_numel=1)},
    "Adasum": {"op": hvd.Adasum},
}.items():
    count = differing(case, **options)
    if hvd.rank() == 0:
        print(f"{case}: {count} elements differ")
"""


@pytest.fixture(scope="module")
def differing_elements() -> dict[str, str]:
    options = ("-np", "5", "--backend", "flat-tcp", "-x", "OMP_NUM_THREADS=1")
    argv = [forked_python(), "-m", "hora.launch", *options, "--", sys.executable, "-c", SCRIPT]
    job = subprocess.run(argv, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    assert job.returncode == 0, job.stdout + job.stderr
    return dict(re.findall(r"(\w+): (\d+) elements differ", job.stdout))


@pytest.mark.parametrize("case", CASES)
def test_fused_and_separate_tensors_have_the_same_bits(
    differing_elements: dict[str, str], case: str
) -> None:
    assert differing_elements[case] == "0"
