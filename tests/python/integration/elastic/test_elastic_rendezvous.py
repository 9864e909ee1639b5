"""Elastic jobs that lose ranks and hosts during a re-rendezvous."""

from __future__ import annotations

import os
import re
import shutil
import sys

import pytest
from support.jobs import launched
from support.jobs.bare import BARE
from support.recovery import checksum_job

pytestmark = [pytest.mark.extended, pytest.mark.allow_stderr(*checksum_job.EXPECTED_STDERR)]

DEADLINE_S = 100
ELASTIC = ("--no-prefix", "--min-np", "1")


def run_job(*argv: str) -> launched.JobResult:
    return launched.run(*ELASTIC, *argv, timeout_s=DEADLINE_S, check=False)


REJOIN = f"""{BARE}
import os, signal, time
from hora.membership import detect
if detect.session.horarun_assignment().generation == 0:  # The replacement for the lost rank.
    signal.pause()
hvd.init()
is_lost = hvd.rank() == 1
hvd.shutdown()
if is_lost:
    detect.detect(os.environ, timeout=30)  # Makes this rank part of the next generation.
    os.kill(int(eval(sys.argv[1])), signal.SIGKILL)
    time.sleep(100)
try:
    hvd.init()
except hvd.HoraError as error:
    print(type(error).__name__, error)
hvd.init()
assert hvd.size() == 1
"""


def test_rank_killed_during_rendezvous_fails_it_immediately():
    argv = (sys.executable, "-c", REJOIN, "os.getpid()")
    code, out, err = run_job("-np", "2", *argv)
    assert code == 0, err
    expected = (
        r"PeerFailedError rank 1 \(pid \d+ on \S+\) was killed by SIGKILL "
        r"before the rendezvous completed\n"
    )
    assert re.fullmatch(expected, out), out + err


def test_host_lost_during_rendezvous_fails_it_immediately(two):
    command = two.horarun(*ELASTIC, "-H", "h1:1,h2:1")
    argv = (sys.executable, "-c", REJOIN, "os.getppid()")  # the agent
    code, out, err = two.run("h1", [*command, *argv], DEADLINE_S)
    assert code == 0, err
    expected = (
        r"PeerFailedError rank 1 \(pid \d+ on h2\) was lost before the rendezvous completed\n"
    )
    assert re.fullmatch(expected, out), out + err


@pytest.mark.parametrize(("failing", "staying"), [("0", [2, 3]), ("2", [0, 1])])
def test_host_with_too_many_failures_is_evicted(two, tmp_path, failing, staying):
    argv = checksum_job.program(tmp_path, 2, {f"{failing} 5": "kill"})
    command = two.horarun(*ELASTIC, "-H", "h1:2,h2:2", "--host-failures", "1", *argv)
    code, out, err = two.run("h1", command, DEADLINE_S)
    assert code == 0, err
    checksum_job.check(out, staying, 2)


def test_recovery_does_not_use_pickle(tmp_path, monkeypatch):
    """Neither the launcher nor the ranks unpickle anything during a failure and recovery."""
    (tmp_path / "sitecustomize.py").write_text(
        "import os, sys\n"
        "sys.addaudithook(lambda event, _: event == 'pickle.find_class' and os._exit(99))\n"
    )
    path = os.pathsep.join([str(tmp_path), *filter(None, [os.environ.get("PYTHONPATH")])])
    monkeypatch.setenv("PYTHONPATH", path)
    argv = checksum_job.program(tmp_path, 2, {"1 5": "kill"})
    code, out, err = run_job("-np", "2", *argv)
    assert code == 0, err
    checksum_job.check(out, [0, 1], 2)


_DIES_WHILE_IT_CONNECTS = f"""{BARE}
import hora, os, subprocess
hvd.init()
if hvd.rank() == 1:
    fault = "-einject=socket,accept4:signal=KILL"  # either rank may open the connection
    argv = ["strace", "-f", "-o/dev/null", fault, f"-p{{os.getpid()}}"]
    tracer = subprocess.Popen(argv, stderr=subprocess.PIPE)
    assert b"attached" in tracer.stderr.readline()
try:
    pair = hora.add_process_set([1, 2])  # these ranks are not connected yet
    if pair.included():
        hora.barrier(process_set=pair)
    hora.barrier()
except hvd.HoraError as error:
    os.write(1, f"{{type(error).__name__}} {{error}}\\n".encode())
"""


@pytest.mark.skipif(not shutil.which("strace") or os.geteuid() != 0, reason="needs strace and root")
def test_a_rank_that_dies_while_a_process_set_connects_is_named():
    options = ("-np", "3", "--backend", "flat-tcp", "--start-timeout", "1000")
    _, out, err = run_job(*options, sys.executable, "-c", _DIES_WHILE_IT_CONNECTS)
    assert len(re.findall(r"PeerFailedError .*rank 1 \(pid", out)) == 2, out + err
