"""``hora test`` on real ranks, for a few seconds."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys

import psutil
import pytest
from support.network.hosts import Hosts

pytest.importorskip("torch")

DEADLINE_S = 300
pytestmark = [pytest.mark.extended, pytest.mark.cpu_bound]
TEST = [sys.executable, "-m", "hora.cli", "test", "-np", "2", "--seconds", "2"]
MEMBERS = 2


def run(*argv, **variables):
    return subprocess.run(
        [*TEST, *argv],
        env=os.environ | variables,
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )


def test_every_part_passes():
    done = run("--json")
    assert done.returncode == 0, done.stdout + done.stderr
    report = json.loads(done.stdout)
    assert report["passed"] and (report["ranks"], report["hosts"]) == (2, 1)
    assert {part["state"] for part in report["parts"].values()} == {"passed"}, report["parts"]
    assert {"allreduce", "process sets", "join", "optimizer", "a dying rank", "speed"} <= set(
        report["parts"]
    )
    assert all(value > 0 for value in report["figures"].values())


def test_invalid_variable_fails_before_any_rank_starts():
    done = run(HORA_WINDOW_BYTES="many")
    assert done.returncode == 1
    assert "HORA_WINDOW_BYTES" in done.stdout and "'many'" in done.stdout
    assert "FAILED: installation" in done.stdout


def test_failed_start_shows_the_error_of_the_ranks(tmp_path):
    # The installation check passes, but the ranks import a broken torch.
    (tmp_path / "torch.py").write_text("raise ImportError('no torch for ranks')\n")
    path = os.pathsep.join([str(tmp_path), os.environ.get("PYTHONPATH", "")])
    done = run("-x", f"PYTHONPATH={path}")
    assert done.returncode == 1
    assert "FAILED   start" in done.stdout and "no torch for ranks" in done.stdout


def test_gpu_test_fails_without_a_gpu():
    done = run("--gpu", "-np", "1", CUDA_VISIBLE_DEVICES="")
    assert done.returncode == 1
    assert "FAILED   start" in done.stdout and "there is no cuda:0" in done.stdout
    assert "- NVIDIA driver:" in done.stdout


def test_misspelled_option_gets_a_suggestion():
    done = run("--bakend", "gloo")
    assert done.returncode == 2
    assert "did you mean --backend?" in done.stderr


def test_over_two_hosts(tmp_path):
    with Hosts(2, tmp_path) as hosts:
        flags = hosts.horarun()[3:]  # after python -m hora.launch
        argv = [sys.executable, "-m", "hora.cli", "test", "--seconds", "2", "--json", *flags]
        code, out, err = hosts.run("h1", [*argv, "-H", "h1:1,h2:1"], limit_s=DEADLINE_S)
    assert code == 0, out + err
    report = json.loads(out)
    assert (report["ranks"], report["hosts"]) == (2, 2)
    assert report["parts"]["a dying rank"]["state"] == "passed"


@pytest.mark.parametrize("signum", [signal.SIGINT, signal.SIGTERM], ids=int)
def test_an_interrupt_leaves_no_process(signum):
    argv = [*TEST[:-1], "1000"]
    test = subprocess.Popen(argv, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True)
    children: list[psutil.Process] = []
    try:
        assert "installation" in test.stdout.readline()
        assert "2 ranks" in test.stdout.readline()
        children = psutil.Process(test.pid).children(recursive=True)
        assert len(children) >= MEMBERS
        test.send_signal(signum)
        assert test.wait(timeout=DEADLINE_S) == 128 + signum
        _, alive = psutil.wait_procs(children, timeout=60)
        assert not alive
    finally:
        test.kill()
        test.wait()
        test.stdout.close()
