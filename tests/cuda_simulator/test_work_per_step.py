"""The work of a training step on three GPUs, from the third step on, compared with DDP's."""

from __future__ import annotations

import functools
import json
import os
import subprocess
import sys

import pytest

pytestmark = [
    pytest.mark.timeout(660),
    pytest.mark.parametrize("model", ["resnet50", "bert_large"]),
]
both_apis = pytest.mark.parametrize("api", ["hora.torch", "horovod.torch"])


@functools.cache
def job_of(api: str) -> subprocess.CompletedProcess[str]:
    horarun = ["horarun", "-np", "3", "--no-prefix"]
    if api == "horovod.torch":
        horarun.append("--horovod")
    return subprocess.run(
        [*horarun, sys.executable, "-m", "cuda_simulator.work_per_step", api],
        env=os.environ | {"CUDA_SIMULATOR_SKIP_LARGE": "1"},
        capture_output=True,
        text=True,
        timeout=300,
        check=False,
    )


def report_of(api: str, model: str) -> dict:
    job = job_of(api)
    assert job.returncode == 0 and "DivergenceWarning" not in job.stderr, job.stderr
    return json.loads(job.stdout.splitlines()[-1])[model]


def counts_of(api: str, model: str, name: str) -> list[int]:
    return [step[name] for step in report_of(api, model)["steps"]]


@both_apis
def test_nccl_calls_are_at_most_a_fifth_above_those_of_ddp(api, model):
    calls = counts_of(api, model, "nccl_calls")
    assert min(calls) > 0 and max(calls) <= 1.2 * report_of("hora.torch", model)["ddp_calls"]


@both_apis
def test_only_the_checksum_of_the_replica_check_is_copied_to_the_host(api, model):
    assert counts_of(api, model, "bytes_to_host") == [0, 8, 0]


def test_host_never_waits_for_the_gpu(model):
    assert counts_of("hora.torch", model, "host_waits") == [0, 0, 0]


@both_apis
def test_step_makes_at_most_ten_python_calls_per_parameter(api, model):
    calls = counts_of(api, model, "python_calls")
    assert min(calls) > 0 and max(calls) <= 10 * report_of(api, model)["parameters"]
