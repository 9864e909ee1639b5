"""HORA_CHECK_TENSORS: modifying a tensor in flight raises an error, and the job continues."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest
from support.jobs import launched

pytestmark = [pytest.mark.extended, pytest.mark.cpu_bound]

# What rank 1 does while the allreduce of x is in flight, and the expected error.
MISTAKES = {
    "x.resize_(1 << 22)": "allreduce 'x' on rank 1: its tensor was resized or reallocated",
    "x.set_(torch.ones(1 << 20))": "was resized or reallocated",
    "x.untyped_storage().resize_(0)": "was resized or reallocated",
    "x.numpy()[5] = 7": "allreduce 'x' on rank 1: its tensor was modified during the operation",
    "hvd.allgather_async(x[9:], name='y')": "shares memory with allreduce 'x'",
}
PROGRAM = str(Path(__file__).with_name("race_check_program.py"))


@pytest.fixture(scope="module")
def errors():
    options = "-np", 2, "--no-prefix", "-x", "HORA_CHECK_TENSORS=1"
    job = launched.run(*options, sys.executable, PROGRAM, *MISTAKES, timeout_s=300)
    return json.loads(job.stdout)


@pytest.mark.parametrize("mistake", MISTAKES)
def test_modifying_a_tensor_in_flight_is_reported(errors, mistake):
    assert MISTAKES[mistake] in errors[mistake]


def test_infinity_warning_names_rank_tensor_and_index(errors):
    (warning,) = errors["warnings"]
    assert warning.endswith("weight': rank 1 contributes inf at index [0, 1]")
