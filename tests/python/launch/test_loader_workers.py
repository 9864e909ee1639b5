"""SIGTERM, SIGUSR1 and SIGUSR2 spare the workers of a data loader, so that the script can save."""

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
# The worker inherits the handler. The rank exchanges a message with it after the signal.
SAVING_HANDLER = """
import os, pathlib, signal, socket, subprocess, sys
signum = int(sys.argv[1])
signal.signal(signum, lambda *_: print("saved by", "rank" if os.getpid() == rank else "worker"))
rank = os.getpid()
own, other = socket.socketpair()
if os.fork() == 0:
    pathlib.Path("/proc/self/comm").write_text("pt_data_worker")
    other.send(b"started")
    other.send(other.recv(16))
    os._exit(0)
own.recv(16)
child = subprocess.Popen(["sleep", "1000"])
print("ready")
print("other child:", child.wait())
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
def test_handler_of_sigterm_can_use_its_loaders(start):
    script = Path(__file__).with_name("loader_rank.py")
    job = start("-np=1", "--grace-period=600", sys.executable, str(script))
    job.timeout_s = 120.0  # two processes import PyTorch
    assert job.wait_for(1, "workers: ") == ["3"]
    job.process.terminate()
    assert job.wait_for(1, "other child: ") == [str(-signal.SIGTERM)]
    assert job.wait_for(1, "remaining batches: ") == ["99"]
    assert job.end()[0] == 128 + signal.SIGTERM


@pytest.mark.parametrize(
    ("signum", "place"), [(signal.SIGUSR1, "-np=1"), (signal.SIGUSR2, "-H=h1:1")]
)
def test_worker_does_not_run_the_handler_of_a_user_signal(ssh, start, signum, place):
    job = start(place, "--", sys.executable, "-c", SAVING_HANDLER, str(int(signum)))
    job.wait_for(1, "ready")
    job.process.send_signal(signum)
    assert job.end()[0] == 0
    assert job.wait_for(1, "other child: ") == [str(-signum)]
    assert job.wait_for(1, "saved by ") == ["rank"]
    job.wait_for(1, "alive")


@pytest.mark.extended
@pytest.mark.torch_version
@pytest.mark.parametrize(("signum", "status"), [(signal.SIGTERM, 143), (signal.SIGUSR1, 3)])
def test_script_saves_in_finally_without_waiting_for_busy_workers(start, signum, status):
    """PyTorch alone would wait 40 s for the eight workers, which is longer than the deadline."""
    script = Path(__file__).with_name("saving_rank.py")
    job = start("-np=1", "--grace-period=600", sys.executable, str(script), signum.name)
    job.timeout_s = 120.0  # for the import of PyTorch
    job.wait_for(8, "worker is busy")
    job.wait_for(1, "training")
    job.timeout_s = launched.DEADLINE_S
    job.process.send_signal(signum)
    job.wait_for(1, "saved")
    assert job.end()[0] == status
