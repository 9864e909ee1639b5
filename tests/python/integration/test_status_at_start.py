"""``hora status`` for jobs that have no group of hora."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from contextlib import contextmanager

import pytest
from fork_server import forked_python
from hosts import Hosts

pytestmark = [pytest.mark.cpu_bound, pytest.mark.timeout(600)]

DEADLINE_S = 200
STATUS = [sys.executable, "-m", "hora.cli", "status", "--timeout", str(DEADLINE_S)]


@contextmanager
def running(argv, **options):
    with subprocess.Popen(argv, **options) as process:
        try:
            yield process
        finally:
            process.terminate()


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    with Hosts(2, tmp_path_factory.mktemp("hosts")) as network:
        yield network


def test_job_on_gloo_gets_advice(hosts):
    program = """
import os, sys, torch.distributed as dist
print(os.getpid(), flush=True)
sys.stdin.readline()
dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
print(flush=True)
sys.stdin.readline()
"""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "bufsize": 1}
    argv = hosts.command("h1", forked_python(), "-c", program)
    with running(argv, env=os.environ | {"GLOO_SOCKET_IFNAME": "lo"}, **pipes) as job:
        pid = job.stdout.readline().strip()
        assert "Gloo" not in hosts.run("h1", [*STATUS, "--pid", pid])[2]
        job.stdin.write("\n")
        job.stdout.readline()
        code, _, error = hosts.run("h1", [*STATUS, "--pid", pid])
    assert code == 1
    assert re.search(rf"Process {pid} .* runs on Gloo\. .*--replace-gloo", error)
