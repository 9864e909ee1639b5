"""Multi-host jobs over a fake ssh: assignments, output, failures and signals."""

from __future__ import annotations

import base64
import json
import os
import re
import select
import signal
import sys
import time
from pathlib import Path

import pytest
from hora.launch.cli import parse
from support.jobs.launched import (
    DEADLINE_S,
    PACKAGE_ROOT,
    Launch,
    launcher_processes,
    wait_until_gone,
)

REPORT = """
import json, os, socket, sys
assignment = json.loads(socket.socket(fileno=int(os.environ["HORA_BOOTSTRAP_FD"])).recv(65536))
report = {"assignment": assignment, "env": dict(os.environ), "input": sys.stdin.read()}
print("report", json.dumps(report))
"""
PAUSE = "import os, signal; print('pid', os.getpid()); signal.pause()"
# Each rank has a child in a session of its own.
FAMILY = """
import os, signal, subprocess, sys
child = subprocess.Popen(["sleep", "1000"], start_new_session=True)
print("pid", child.pid)
print("pid", os.getpid())
signal.pause()
"""


def python(code: str) -> tuple[str, ...]:
    return ("--", sys.executable, "-c", code)


def collect_reports(launch, *argv: str, **options) -> list[dict]:
    code, out, err = launch(*argv, *python(REPORT), **options)
    assert code == 0, err
    reports = [json.loads(line.split("report ", 1)[1]) for line in out]
    return sorted(reports, key=lambda fields: fields["assignment"]["rank"])


def test_topology_and_rendezvous_endpoint_of_each_rank(ssh, launch):
    reports = collect_reports(launch, "-H", "one:2,two:1,three:2", "--horovod")
    assignments = [fields["assignment"] for fields in reports]
    topologies = [
        tuple(assignment[name] for name in ("rank", "local_rank", "local_size", "cross_rank"))
        for assignment in assignments
    ]
    assert topologies == [(0, 0, 2, 0), (1, 1, 2, 0), (2, 0, 1, 1), (3, 0, 2, 2), (4, 1, 2, 1)]
    assert [assignment["cross_size"] for assignment in assignments] == [3, 2, 3, 3, 2]
    for assignment in assignments:
        assert (assignment["size"], assignment["rendezvous"]) == (5, "")
        assert all(assignment[name] == assignments[0][name] for name in ("store", "key", "job_id"))
        assert assignment["store"].startswith("127.0.0.1:")
    for rank, fields in enumerate(reports):
        env = fields["env"]
        assert (env["RANK"], env["WORLD_SIZE"]) == (str(rank), "5")
        assert env["GROUP_RANK"] == "00122"[rank]
        assert env["LOCAL_WORLD_SIZE"] == "22122"[rank]
        assert env["MASTER_ADDR"] == "127.0.0.1"
        assert env["MASTER_PORT"] == reports[0]["env"]["MASTER_PORT"]
        assert env["HOROVOD_HOSTNAME"] == ("one", "one", "two", "three", "three")[rank]
        assert (env["HOROVOD_CROSS_RANK"], env["HOROVOD_SIZE"]) == (str(topologies[rank][3]), "5")
        assert fields["input"] == ""


def test_ssh_gets_an_argument_vector(ssh, launch):
    options = (
        "--ssh-port",
        "2222",
        "-i",
        "/keys/my key",
        "--ssh-option",
        "ProxyJump=a b",
        "--connect-timeout",
        "7",
    )
    assert launch("-H", "me@one:1,[::1%lo]:1", *options, "true")[0] == 0
    first, second = sorted(ssh.calls(), reverse=True)
    assert first[:15] == [
        "-T",
        "-o",
        "BatchMode=yes",
        "-o",
        "ProxyJump=a b",
        "-p",
        "2222",
        "-i",
        "/keys/my key",
        "-o",
        "ConnectTimeout=7",
        "-o",
        "ClearAllForwardings=yes",
        "-o",
        "ForwardX11=no",
    ]
    end = first.index("--")
    assert first[end + 1 : end + 3] == ["me@one", sys.executable]
    assert first[-1] == str(PACKAGE_ROOT)
    assert second[end + 1] == "::1%lo"
    assert all("HORA" not in argument and argument != "true" for argument in first)


SEARCH = """
import base64, os
from pathlib import Path
from hora.membership import detect

key = bytes(detect.detect(os.environ, timeout=60).key)
shapes = key, key.hex().encode(), base64.b64encode(key)
read = 0
for file in [*Path("/proc").glob("[0-9]*/cmdline"), *Path("/proc").glob("[0-9]*/environ")]:
    try:
        text = file.read_bytes()
    except OSError:
        continue
    read += b"HORA_BOOTSTRAP_FD" in text
    assert not any(shape in text for shape in shapes), file
print("read", read, key.hex())
"""


def test_no_process_shows_the_key(ssh, launch):
    code, out, err = launch("-H", "one:1,two:1", *python(SEARCH))
    assert code == 0, err
    for line in out:
        _, read, key = line.split()[1:]
        assert int(read) >= 1
        assert key not in str(ssh.calls()) + err


def test_only_listed_and_requested_variables_are_forwarded(ssh, launch):
    env = {"OMP_SCHEDULE": "static", "HORA_CACHE_CAPACITY": "77", "MY_TOKEN": "s3", "MINE": "a b;c"}
    argv = ("-H", "one:1", "--env", "MINE", "-x", "GIVEN=$(id)", "--cache-capacity", "5")
    (reports,) = collect_reports(launch, *argv, env=env)
    got = reports["env"]
    assert (got["OMP_SCHEDULE"], got["MINE"], got["GIVEN"]) == ("static", "a b;c", "$(id)")
    assert got["HORA_CACHE_CAPACITY"] == "5"
    assert got["PATH"] == os.environ["PATH"]
    assert "MY_TOKEN" not in got
    assert reports["assignment"]["store"] == ""
    assert reports["assignment"]["rendezvous"].startswith("hora-")


def test_own_host_needs_no_ssh(ssh, launch):
    reports = collect_reports(
        launch, "-H", "localhost:1,one:1,127.0.0.1:1", env={"MY_TOKEN": "here"}
    )
    assert [fields["assignment"]["local_size"] for fields in reports] == [2, 2, 1]
    assert [call[call.index("--") + 1] for call in ssh.calls()] == ["one"]
    assert [fields["env"].get("MY_TOKEN") for fields in reports] == ["here", "here", None]


def test_unneeded_hosts_are_not_contacted(ssh, launch):
    assert len(collect_reports(launch, "-np", "3", "-H", "one:2,two:2,three:2")) == 3
    assert len(ssh.calls()) == 2


def test_binary_output_of_all_ranks_is_saved_intact(ssh, launch, tmp_path):
    code = "import os; os.write(1, bytes(range(256)) * 4096); os.write(2, b'last ' + b'x' * 9)"
    argv = ("-H", "one:1,noisy:1", "--output-dir", str(tmp_path), "--quiet")
    assert launch(*argv, *python(code))[0] == 0
    for rank in range(2):
        folder = tmp_path / f"rank.{rank}"
        assert (folder / "stdout").read_bytes() == bytes(range(256)) * 4096
        assert (folder / "stderr").read_bytes() == b"last xxxxxxxxx"


def test_lines_are_prefixed_and_complete(ssh, launch):
    code, out, err = launch("-H", "one:1,two:1", "sh", "-c", "seq 1 30000; echo end >&2")
    assert code == 0
    for rank in range(2):
        own = [line for line in out if line.startswith(f"[{rank}] ")]
        assert own == [f"[{rank}] {number}" for number in range(1, 30001)]
    assert sorted(line for line in err.splitlines() if "end" in line) == ["[0]! end", "[1]! end"]


def test_slow_reader_loses_no_output(ssh, start):
    job = start("-H", "one:2", "--no-prefix", *python("for _ in range(8000): print('y' * 999)"))
    job.wait_for(1, "y")
    code, _ = job.end()
    assert (code, len(job.lines)) == (0, 16000)


def test_the_failing_rank_is_named_with_its_host(ssh, launch):
    script = "[ $RANK = 2 ] || exec sleep 1000; echo why >&2; exit 7"
    argv = ("-H", "one:2,two:2", "--grace-period", "0.2", "--quiet")
    code, _, err = launch(*argv, "sh", "-c", script)
    lines = err.splitlines()
    assert code == 7
    assert "rank 2 (pid " in err and " on two) exited with code 7" in err
    assert "[2]! why" in lines
    assert lines[-1] == "hora: ranks 0-1,3: SIGTERM from the launcher; rank 2: exit 7"


def test_secondary_failure_is_not_the_root_cause(ssh, launch, tmp_path):
    os.mkfifo(tmp_path / "gone")
    code = f"""
import os, select, socket, sys
gone = {str(tmp_path / "gone")!r}
if os.environ["RANK"] == "1":
    other = select.poll()
    other.register(os.open(gone, os.O_RDONLY | os.O_NONBLOCK), select.POLLHUP)
    other.poll()  # blocks until rank 0 has exited
    sys.exit(75)
launcher = socket.socket(fileno=int(os.environ["HORA_BOOTSTRAP_FD"]))
launcher.recv(65536)
launcher.send(b'{{"type": "SecondaryFailure"}}')
os.open(gone, os.O_WRONLY)
sys.exit(1)
"""
    got, _, err = launch("-np", "2", "-H", "a:1,b:1", "--", sys.executable, "-c", code)
    assert got == 75, err
    assert "rank 1 (pid " in err


def test_running_rank_named_by_a_peer_is_the_root_cause(ssh, launch):
    code = """
import os, signal, socket, sys
launcher = socket.socket(fileno=int(os.environ["HORA_BOOTSTRAP_FD"]))
launcher.recv(65536)
if os.environ["RANK"] == "1":
    signal.pause()
launcher.send(b'{"type": "SecondaryFailure", "ranks": [1]}')
sys.exit(1)
"""
    argv = ("-np", "2", "-H", "a:1,b:1", "--grace-period", "0.3")
    got, _, err = launch(*argv, "--", sys.executable, "-c", code)
    assert got == 128 + signal.SIGTERM, err
    assert re.search(r"rank 1 \(pid \d+ on b\) caused the other ranks to fail", err), err


def test_a_killed_rank_is_named(ssh, start):
    job = start("-H", "one:1,two:1", "--grace-period", "0.2", *python(PAUSE))
    pids = job.rank_pids(2)
    os.kill(pids[1], signal.SIGKILL)
    code, err = job.end()
    assert code == 128 + signal.SIGKILL
    assert f"rank 1 (pid {pids[1]} on two) was killed by SIGKILL" in err
    wait_until_gone(pids)


@pytest.mark.parametrize("signum", [signal.SIGINT, signal.SIGTERM])
def test_signals_reach_all_hosts_once(ssh, start, signum):
    code = f"""
import signal, sys
def stop(signum, frame):
    print("received", signum)
    sys.exit(0)
signal.signal({int(signum)}, stop)
print("ready")
signal.pause()
"""
    job = start("-H", "one:1,two:1", *python(code))
    job.wait_for(2, "ready")
    job.process.send_signal(signum)
    code, _ = job.end()
    assert code == 128 + signum
    assert sum("received" in line for line in job.lines) == 2


def test_a_second_interrupt_kills(ssh, start):
    code = "import signal; signal.signal(2, lambda *_: print('received')); print('ready')\n"
    job = start(
        "-H", "one:1,two:1", "--grace-period", "900", *python(code + "while 1: signal.pause()")
    )
    job.wait_for(2, "ready")
    job.process.send_signal(signal.SIGINT)
    job.wait_for(2, "received")
    job.process.send_signal(signal.SIGINT)
    code, err = job.end()
    assert code == 128 + signal.SIGINT
    assert "ranks 0-1: SIGKILL from the launcher" in err


@pytest.mark.parametrize("victim", [0, 1], ids=["supervisor", "job"])
def test_a_killed_launcher_leaves_no_orphan(ssh, start, victim):
    job = start("-H", "localhost:1,one:2", *python(FAMILY))
    pids = [int(pid) for pid in job.wait_for(6, "pid ")]
    launcher = launcher_processes(job.process.pid)
    os.kill(launcher[victim], signal.SIGKILL)
    wait_until_gone(pids + launcher)


def test_lost_connection_ends_the_job_and_the_remote_ranks(ssh, start):
    job = start("-H", "one:1,two:1", "--grace-period", "0.2", *python(FAMILY))
    pids = [int(pid) for pid in job.wait_for(4, "pid ")]
    _, inner = launcher_processes(job.process.pid)
    children = Path(f"/proc/{inner}/task/{inner}/children").read_text().split()
    connection = next(
        int(pid)
        for pid in children
        if b"two" in Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")
    )
    os.kill(connection, signal.SIGKILL)
    code, err = job.end()
    assert code == 69
    assert "hora: two is lost with ranks 1: ssh was killed by SIGKILL" in err
    assert err.splitlines()[-1] == "hora: rank 0: SIGTERM from the launcher; rank 1: lost"
    wait_until_gone(pids)


def test_host_whose_agent_is_terminated_is_reported_as_cancelled(ssh, start):
    """This is what scancel does to a node: it sends SIGTERM to the agent."""
    code = "import os, signal; print('pid', os.getppid()); signal.pause()"
    job = start("-H", "one:1,two:1", "--min-np", "2", "--grace-period", "0.2", *python(code))
    os.kill(job.rank_pids(2)[1], signal.SIGTERM)
    got, err = job.end()
    assert got == 69
    assert "hora: two was cancelled with ranks 1: ssh exit 143" in err
    assert err.splitlines()[-1] == "hora: rank 0: SIGTERM from the launcher; rank 1: cancelled"
    assert "lost" not in err


@pytest.mark.parametrize("hosts", ["one:2", "one:1,two:1"], ids=["Unix socket", "store"])
def test_rank_that_exits_before_the_rendezvous_fails_its_peers(ssh, launch, hosts):
    code = """
import os, hora
from hora.errors import HoraError
if os.environ["RANK"] == "0":
    try:
        hora.init()
    except HoraError as error:
        print(error.reason.name, error)
"""
    got, out, err = launch("-H", hosts, "--start-timeout", "15", *python(code))
    assert got == 0, err
    message = r"rank 1 \(pid \d+ on \w+\) exited with code 0 before the rendezvous completed"
    assert re.match(rf"\[0\] PEER_EXITED .*{message}", out[0]), out


def test_orphans_on_a_remote_host_are_terminated(ssh, start):
    code = """
import subprocess
left = subprocess.Popen(["sleep", "1000"], start_new_session=True)
print("pid", left.pid)
"""
    job = start("-H", "one:1,two:1", "--grace-period", "0.2", *python(code))
    pids = [int(pid) for pid in job.wait_for(2, "pid ")]
    assert job.end()[0] == 0
    wait_until_gone(pids)


def test_key_appears_in_no_argv_environment_file_or_log(ssh, start, tmp_path):
    code = REPORT + "\nsys.stdout.flush(); import signal; signal.pause()"
    (tmp_path / "ask.py").write_text(code)
    argv = ("-H", "localhost:1,one:1", "--verbose", "--output-dir", "out", "ask.py")
    job = start(*argv, cwd=tmp_path)
    reports = [json.loads(text) for text in job.wait_for(2, "report ")]
    key = reports[0]["assignment"]["key"]
    raw = bytes.fromhex(key)
    forms = (key.encode(), raw, base64.b64encode(raw), base64.urlsafe_b64encode(raw))
    seen = 0
    for entry in Path("/proc").iterdir():
        for name in ("cmdline", "environ"):
            try:
                content = (entry / name).read_bytes()
            except OSError:
                continue
            seen += 1
            assert not any(form in content for form in forms), f"{entry}/{name}"
    assert seen > 10
    assert not any(form in (ssh.folder / "log").read_bytes() for form in forms)
    assert {path.name for path in tmp_path.iterdir()} == {"ask.py", "out"}
    job.process.send_signal(signal.SIGTERM)
    _, err = job.end()
    assert key not in err


def test_hostfile_determines_the_layout(ssh, launch, tmp_path):
    (tmp_path / "hosts").write_text("# ours\none slots=2 # two\ntwo:1\n\n\tthree\n")
    reports = collect_reports(launch, "--hostfile", str(tmp_path / "hosts"), "-np", "4")
    assert [fields["env"]["GROUP_RANK"] for fields in reports] == ["0", "0", "1", "2"]


def test_nproc_per_node_overrides_the_slots(ssh):
    spec = parse(["-H", "one,two:7", "--nproc_per_node", "3", "true"])
    assert spec.layout.sizes == (3, 3)


def stop_for(pids: list[int], seconds: float) -> None:
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    time.sleep(seconds)
    for pid in pids:
        os.kill(pid, signal.SIGCONT)
        time.sleep(0.1)  # the earlier processes run while the later ones are still silent


def agent_of(rank_pid: int) -> int:
    return int(Path(f"/proc/{rank_pid}/stat").read_text().rpartition(")")[2].split()[1])


def wait_for_note(job: Launch, text: bytes) -> None:
    seen = b""
    while text not in seen:
        assert select.select([job.process.stderr], [], [], DEADLINE_S)[0], seen
        line = job.process.stderr.readline()
        assert line, seen
        seen += line


def test_silent_agent_only_causes_a_warning(ssh, start):
    job = start("-H", "one,two", sys.executable, "-c", PAUSE)
    agent = agent_of(job.rank_pids(2)[1])
    os.kill(agent, signal.SIGSTOP)
    try:
        wait_for_note(job, b"the agent on two has been silent for 5 s")
    finally:
        os.kill(agent, signal.SIGCONT)
    wait_for_note(job, b"the agent on two responds again")
    job.process.terminate()
    assert job.end()[0] == 128 + signal.SIGTERM


def test_time_during_which_the_launcher_and_an_agent_were_stopped_does_not_count(ssh, start):
    job = start("-H", "one,two", "--heartbeat", "0.2", sys.executable, "-c", PAUSE)
    first, second = map(agent_of, job.rank_pids(2))
    stop_for([first, launcher_processes(job.process.pid)[-1], second], 2.5)
    job.process.terminate()
    code, err = job.end()
    assert code == 128 + signal.SIGTERM and "lost" not in err, err
