"""Fails the test during which this process has broken a rule of CUDA or NCCL."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

import pytest

import cuda_simulator


@pytest.fixture(autouse=True)
def _no_cuda_violations() -> Iterator[None]:
    yield
    if violations := Counter(cuda_simulator.take_violations()):
        pytest.fail("\n".join(f"CUDA simulator: {line}" for line in violations), pytrace=False)
