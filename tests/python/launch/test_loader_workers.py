"""SIGTERM spares the workers of a data loader until their script has exited."""

from __future__ import annotations

import signal
import sys
from pathlib import Path

import pytest
from support.jobs import launched

# The worker has the name of PyTorch's, but would never exit by itself. The handler waits for the
# end of the rank's shell, if there is one, and then exchanges a message with the worker.
NAMED_WORKER = """
import os, pathlib, signal, socket, time
own, other = socket.socketpair()
if os.fork() == 0:
    pathlib.Path("/proc/self/comm").write_text("pt_data_worker")
    other.send(b"started")
    other.send(other.recv(16))
    signal.pause()
other.close()
own.recv(16)
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
print("ready")
signal.sigwait([signal.SIGTERM])
while os.getpid() != os.getpgrp() and os.path.exists(f"/proc/{os.getpgrp()}"):
    time.sleep(0.01)
own.send(b"alive")
print(own.recv(16).decode())
"""


@pytest.mark.parametrize("shell", [(), ("sh", "-c", '"$@"; true', "sh")], ids=["direct", "shell"])
def test_worker_is_terminated_once_its_script_has_exited(start, shell):
    job = start("-np=1", "--grace-period=600", "--", *shell, sys.executable, "-c", NAMED_WORKER)
    job.wait_for(1, "ready")
    job.process.terminate()
    job.wait_for(1, "alive")
    assert job.end()[0] == 128 + signal.SIGTERM


@pytest.mark.extended
@pytest.mark.torch_version
def test_handler_of_sigterm_can_use_its_loaders(start, monkeypatch):
    monkeypatch.setattr(launched, "DEADLINE_S", 120.0)  # two processes import PyTorch
    script = Path(__file__).with_name("loader_rank.py")
    job = start("-np=1", "--grace-period=600", sys.executable, str(script))
    assert job.wait_for(1, "workers: ") == ["3"]
    job.process.terminate()
    assert job.wait_for(1, "other child: ") == [str(-signal.SIGTERM)]
    assert job.wait_for(1, "remaining batches: ") == ["99"]
    assert job.end()[0] == 128 + signal.SIGTERM
