"""Elastic jobs that lose ranks and hosts while all others meet again."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys

import pytest
from bare import BARE

pytest.importorskip("hora._core")

import ledger

DEADLINE_S = 100
ELASTIC = ("--no-prefix", "--min-np", "1")


def horarun(*words: str) -> tuple[int, str, str]:
    """Exit code, stdout and stderr."""
    line = [sys.executable, "-m", "hora.launch", *ELASTIC, *words]
    done = subprocess.run(line, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    return done.returncode, done.stdout, done.stderr


MEET_AGAIN = f"""{BARE}
import os, signal, time
from hora.membership import detect
if detect.session.horarun_assignment().generation == 0:  # in the place of the one that is lost
    signal.pause()
hvd.init()
is_lost = hvd.rank() == 1
hvd.shutdown()
if is_lost:
    detect.detect(os.environ, timeout=30)  # the next group is to have this rank
    os.kill(int(eval(sys.argv[1])), signal.SIGKILL)
    time.sleep(100)
try:
    hvd.init()
except hvd.HoraError as error:
    print(type(error).__name__, error)
hvd.init()
assert hvd.size() == 1
"""


def test_nobody_waits_for_a_rank_that_is_killed_before_all_meet_again():
    words = (sys.executable, "-c", MEET_AGAIN, "os.getpid()")
    code, out, err = horarun("-np", "2", *words)
    assert code == 0, err
    said = r"PeerFailedError rank 1 \(pid \d+\) was ended by SIGKILL before all ranks had met\n"
    assert re.fullmatch(said, out), out + err


def test_nobody_waits_for_a_host_that_is_lost_before_all_meet_again(two):
    line = two.horarun(*ELASTIC, "-H", "h1:1,h2:1")
    words = (sys.executable, "-c", MEET_AGAIN, "os.getppid()")  # the agent
    code, out, err = two.run("h1", [*line, *words], DEADLINE_S)
    assert code == 0, err
    said = r"PeerFailedError rank 1 \(pid \d+ on h2\) was lost before all ranks had met\n"
    assert re.fullmatch(said, out), out + err


@pytest.mark.parametrize(("failing", "staying"), [("0", [2, 3]), ("2", [0, 1])])
def test_a_host_on_which_too_many_ranks_have_failed_is_given_up(two, tmp_path, failing, staying):
    words = ledger.program(tmp_path, 2, {f"{failing} 5": "kill"})
    line = two.horarun(*ELASTIC, "-H", "h1:2,h2:2", "--host-failures", "1", *words)
    code, out, err = two.run("h1", line, DEADLINE_S)
    assert code == 0, err
    ledger.check(out, staying, 2)


def test_nobody_unpickles_what_others_have_sent(tmp_path, monkeypatch):
    """Not the launcher, nor ranks that meet, fail and meet again."""
    (tmp_path / "sitecustomize.py").write_text(
        "import os, sys\n"
        "sys.addaudithook(lambda event, _: event == 'pickle.find_class' and os._exit(99))\n"
    )
    path = os.pathsep.join([str(tmp_path), *filter(None, [os.environ.get("PYTHONPATH")])])
    monkeypatch.setenv("PYTHONPATH", path)
    words = ledger.program(tmp_path, 2, {"1 5": "kill"})
    code, out, err = horarun("-np", "2", *words)
    assert code == 0, err
    ledger.check(out, [0, 1], 2)


_DIES_WHILE_IT_CONNECTS = f"""{BARE}
import os, subprocess
from hora import add_process_set
hvd.init()
if hvd.rank() == 1:
    words = ["strace", "-o/dev/null", "-einject=socket:signal=KILL", f"-p{{os.getpid()}}"]
    tracer = subprocess.Popen(words, stderr=subprocess.PIPE)
    assert b"attached" in tracer.stderr.readline()
try:
    add_process_set([0, 1])
except hvd.HoraError as error:
    os.write(1, f"{{type(error).__name__}} {{error}}\\n".encode())
"""


@pytest.mark.skipif(not shutil.which("strace") or os.geteuid() != 0, reason="needs strace and root")
def test_a_rank_that_dies_while_a_process_set_connects_is_named():
    options = ("-np", "3", "--backend", "flat-tcp", "--start-timeout", "1000")
    _, out, err = horarun(*options, sys.executable, "-c", _DIES_WHILE_IT_CONNECTS)
    assert len(re.findall(r"PeerFailedError .*rank 1 \(pid", out)) == 2, out + err
