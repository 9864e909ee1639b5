"""Trainers lose a rank and then a host, and must end with the weights of an uninterrupted run."""

from __future__ import annotations

import contextlib
import os
import random
import re
import signal
import subprocess
from pathlib import Path

import pytest
import torch
from regression import DEADLINE_S, TORCHRUN, needs, run
from support.network.hosts import Hosts

pytestmark = pytest.mark.full

_PROGRAM = str(Path(__file__).with_name("fine_tuning.py"))
_COMMIT_STEPS = 2


def pids_of_waiting_ranks(job: subprocess.Popen[str], attempt: int, lines: list[str]) -> list[int]:
    pids = {}
    for line in job.stdout:
        lines.append(line)
        if match := re.match(rf"\[(\d)\] attempt {attempt} waits as (\d+)", line):
            pids[int(match[1])] = int(match[2])
        if len(pids) == 2:
            return [pids[0], pids[1]]
    pytest.fail(f"the job has ended:\n{''.join(lines)}")


@pytest.mark.timeout(3 * DEADLINE_S)
@pytest.mark.parametrize(
    "variant",
    [
        pytest.param("transformers", marks=needs("transformers", "accelerate")),
        pytest.param("lightning", marks=needs("transformers", "lightning")),
        # This variant also uses StatefulDataLoader.
        pytest.param(
            "pytorch_lightning", marks=needs("transformers", "pytorch_lightning", "torchdata")
        ),
    ],
)
def test_the_final_weights_equal_those_of_an_uninterrupted_run(tmp_path, variant):
    generator = random.Random(variant)
    commits = [4, 10]  # between two epochs, and within one
    stops = [commit + generator.randint(1, _COMMIT_STEPS) for commit in commits]
    print(f"seed {variant!r}: kills after steps {stops}")
    reference = tmp_path / "reference"
    folder = tmp_path / "job"
    reference.mkdir()
    folder.mkdir()
    lines: list[str] = []
    # horarun runs on h1, so that the job can lose the host of rank 0. h4 is the standby.
    with Hosts(4, tmp_path) as hosts:
        argv = hosts.horarun(
            "-np",
            "2",
            "-H",
            "h2:1,h3:1,h4:1",
            "--max-restarts",
            "2",
            "--grace-period",
            "0.5",
            "--commit-steps",
            str(_COMMIT_STEPS),
            "-x",
            "GLOO_SOCKET_IFNAME=eth0",
            _PROGRAM,
            str(folder),
            variant,
            *map(str, stops),
        )
        command = hosts.command("h1", *argv)
        job = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
        os.kill(generator.choice(pids_of_waiting_ranks(job, 0, lines)), signal.SIGKILL)
        pids_of_waiting_ranks(job, 1, lines)
        processes = hosts.processes("h2")
        hosts.stop_sshd("h2")
        for pid in processes:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        output = "".join([*lines, *job.stdout])
        assert job.wait() == 0, output
    last_step = 12 if variant == "transformers" else 16
    for attempt, (begin, end) in enumerate(zip([0, *commits], [*stops, last_step], strict=True)):
        steps = re.findall(rf"\[0\] attempt {attempt} step (\d+)", output)
        assert list(map(int, steps)) == list(range(begin + 1, end + 1)), output
    assert "trying h4 for rank 0" in output
    assert not list(folder.glob("**/checkpoint-*"))
    assert len(list(folder.glob("**/*.ckpt"))) == (variant != "transformers")  # ModelCheckpoint's
    run(TORCHRUN, _PROGRAM, reference, variant)  # the added line has no effect there
    expected = torch.load(reference / "weights-0.pt")
    for rank in range(2):
        actual = torch.load(folder / f"weights-{rank}.pt")
        torch.testing.assert_close(actual, expected, rtol=0, atol=0)
