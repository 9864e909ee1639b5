"""Staging between hosts under faults, while the chunks of several allreduces are in flight."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

DEADLINE_S = 300
HERE = Path(__file__).parent
pytestmark = [pytest.mark.extended, pytest.mark.timeout(DEADLINE_S + 30)]


@pytest.mark.allow_stderr("connection", "may be invalid")
@pytest.mark.parametrize("size", [2, pytest.param(4, marks=pytest.mark.full)])
def test_resets_keep_the_sums_and_a_killed_rank_fails_all_calls(tmp_path, size):
    """With four ranks, NCCL reduces within each host."""
    paths = os.pathsep.join(
        [os.environ["PYTHONPATH"], str(HERE.parent / "python"), str(HERE.parents[1])]
    )
    environment = os.environ | {"PYTHONPATH": paths, "HORA_DATA_PLANE": "tls"}
    with ExitStack() as stack:
        ranks = []
        for rank in range(size):
            arguments = HERE / "staging_faults_program.py", tmp_path / "store", rank, size
            process = subprocess.Popen(
                [sys.executable, *map(str, arguments)],
                env=environment,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                text=True,
            )
            stack.callback(process.kill)
            ranks.append(process)
        outputs, errors = zip(
            *(each.communicate(timeout=DEADLINE_S) for each in ranks), strict=True
        )
    statuses = [each.returncode for each in ranks]
    assert statuses == [0] * (size - 1) + [-signal.SIGKILL], "\n".join(errors)
    text = "".join(outputs)
    assert sum(map(int, re.findall(r"resets: (\d+)", text))) >= 2
    assert text.count("sums are exact") == 2 * size
    assert text.count("all allreduces have failed") == size - 1


ELASTIC = """
import json, os, signal, sys, torch, cuda_simulator, hora.torch as hvd
from pathlib import Path
sys.path.append(os.environ["SUPPORT"])
from support.jobs.waiting import wait_until

hvd.init()
hvd.set_device()
state = hvd.elastic.ObjectState(step=0, sums=[])
in_flight, killed = (Path(os.environ["FOLDER"], name) for name in ("in flight", "killed"))

@hvd.elastic.run
def train(state):
    while state.step < 3:
        buckets = torch.full((3, 1_200_000), float(state.step + hvd.rank()), device="cuda")
        fails = state.step == 1 and not killed.exists()
        copied = cuda_simulator.count_work()["bytes_to_host"] + buckets.nbytes
        if fails and hvd.rank() == 1:
            cuda_simulator.hold(torch.cuda.current_stream())
        handles = [hvd.allreduce_async_(bucket, op=hvd.Sum) for bucket in buckets]
        if fails and hvd.rank() == 1:
            wait_until(in_flight.exists, "the chunks of rank 0")
            killed.touch()
            os.kill(os.getpid(), signal.SIGKILL)
        if fails:
            wait_until(lambda: cuda_simulator.count_work()["bytes_to_host"] >= copied, "the copies")
            in_flight.touch()
        for handle in handles:
            handle.wait()
        state.sums.append([each.item() for each in buckets.cpu().aminmax()])
        state.step += 1
        state.commit()

train(state)
if hvd.rank() == 0:
    print(json.dumps(state.sums))
"""


@pytest.mark.full
def test_elastic_job_repeats_the_step_whose_chunks_were_in_flight(tmp_path):
    variables = {"HORA_BACKEND": "flat-tcp", "HORA_GPU_BACKEND": "staged"}
    variables |= {"FOLDER": str(tmp_path), "SUPPORT": str(HERE.parent / "python")}
    result = subprocess.run(
        ["horarun", "-np", "2", "--min-np", "2", "--no-prefix", sys.executable, "-c", ELASTIC],
        env=os.environ | variables,
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )
    assert result.returncode == 0 and "SIGKILL" in result.stderr, result.stderr
    assert json.loads(result.stdout) == [[1, 1], [3, 3], [5, 5]]
