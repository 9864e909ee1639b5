"""The NCCL calls, the overlap and the memory of real models on two GPUs, compared with DDP's."""

from __future__ import annotations

import json
import os
import subprocess
import sys

import pytest

MIB = 1 << 20
CAP_BYTES = 25 * MIB
TRAINABLE_ELEMENTS = {
    "resnet50": 25_557_032,
    "densenet121": 7_978_856,
    "bert_large": 335_141_888,
    "llama_with_lora": 11_272_192,
}

pytestmark = pytest.mark.timeout(330)


@pytest.fixture(scope="module")
def report() -> dict:
    program = [sys.executable, "-m", "cuda_simulator.work_per_model"]
    job = subprocess.run(
        ["horarun", "-np", "2", "--no-prefix", *program],
        env=os.environ | {"CUDA_SIMULATOR_SKIP_LARGE": "1"},
        capture_output=True,
        text=True,
        timeout=300,
        check=False,
    )
    assert job.returncode == 0, job.stderr
    print(job.stdout)
    return json.loads(job.stdout.splitlines()[-1])


@pytest.mark.parametrize("variant", ["one group", "weight decay"])
@pytest.mark.parametrize("model", TRAINABLE_ELEMENTS)
def test_buckets_fit_the_model(report, model, variant):
    hora, ddp = report[model][variant], report[model]["DDP"]
    assert hora["bytes"] == ddp["bytes"] == 4 * TRAINABLE_ELEMENTS[model]
    assert hora["nccl_calls"] <= ddp["nccl_calls"]
    # DDP's first bucket is smaller, which moves the boundary of its last one.
    for figure in ("bytes_before_last_ten", "bytes_before_last"):
        assert hora[figure] >= max(CAP_BYTES, 0.8 * ddp[figure])
    # The fusion buffer holds one bucket.
    assert CAP_BYTES <= hora["additional_bytes"] <= min(2 * CAP_BYTES, ddp["additional_bytes"])
