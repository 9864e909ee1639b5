"""horarun over network namespaces with real sshds: topology, failures and cleanup."""

from __future__ import annotations

import base64
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from support.jobs.bare import BARE
from support.jobs.waiting import wait_until
from support.network.hosts import Hosts

pytestmark = pytest.mark.extended

DEADLINE_S = 60.0
# The time allowed for reporting a startup failure, on a loaded machine.
STARTUP_FAILURE_S = 20.0

REPORT = """
import json, os, socket, sys
assignment = json.loads(socket.socket(fileno=int(os.environ["HORA_BOOTSTRAP_FD"])).recv(65536))
address, _, port = assignment["store"].rpartition(":")
socket.create_connection((address, int(port)), 5).close()
report = {"assignment": assignment, "env": dict(os.environ), "host": os.uname().nodename}
print("report", json.dumps(report))
"""
REPORT_WITHOUT_STORE = "\n".join(
    line for line in REPORT.splitlines() if "create_connection" not in line
)
# Starts a child in its own session, writes its pid to a file, and blocks.
PAUSE = """
import os, signal, subprocess, sys
folder, rank = sys.argv[1], os.environ["RANK"]
subprocess.Popen(["sleep", "1000"], start_new_session=True)
with open(f"{folder}/ready.{rank}.tmp", "w") as file:
    file.write(str(os.getpid()))
os.rename(f"{folder}/ready.{rank}.tmp", f"{folder}/ready.{rank}")
signal.pause()
"""


@pytest.fixture
def start(two) -> Iterator[Callable[..., subprocess.Popen[str]]]:
    """Starts horarun on h1 in the background; it is killed at the end of the test."""
    running = []

    def start(*argv: str) -> subprocess.Popen[str]:
        running.append(two.start("h1", two.horarun(*argv)))
        return running[-1]

    yield start
    for process in running:
        process.kill()
        process.communicate()


def python(code: str, *arguments: str) -> tuple[str, ...]:
    return ("--", sys.executable, "-c", code, *arguments)


def wait_for_ranks(folder: Path, count: int) -> None:
    wait_until(lambda: len(list(folder.glob("ready.?"))) == count, f"{count} ranks")


def assert_nothing_left(hosts: Hosts) -> None:
    wait_until(lambda: not any(map(hosts.processes, hosts.names)), "the end of all processes")


def reports(out: str) -> list[dict]:
    received = [json.loads(line.split("report ", 1)[1]) for line in out.splitlines()]
    return sorted(received, key=lambda fields: fields["assignment"]["rank"])


def check_topology(received: list[dict], sizes: list[int]) -> None:
    positions = [(host, local) for host, size in enumerate(sizes) for local in range(size)]
    for rank, (host, local) in enumerate(positions):
        assignment = received[rank]["assignment"]
        env = received[rank]["env"]
        assert received[rank]["host"] == f"h{host + 1}"
        assert (assignment["rank"], assignment["size"]) == (rank, len(positions))
        assert (assignment["local_rank"], assignment["local_size"]) == (local, sizes[host])
        assert (env["GROUP_RANK"], env["LOCAL_RANK"]) == (str(host), str(local))
        assert env["MASTER_ADDR"] == "10.77.0.1"
        assert env["MASTER_PORT"] == received[0]["env"]["MASTER_PORT"]
        assert assignment["store"].startswith("10.77.0.1:")


@pytest.mark.basic
@pytest.mark.torch_independent
def test_ranks_of_two_hosts_get_their_topology(two):
    code, out, err = two.run("h1", two.horarun("-H", "h1:2,h2:2", *python(REPORT)))
    assert code == 0, err
    check_topology(reports(out), [2, 2])
    assert "2 hosts; the store listens on 10.77.0.1:" in err


def test_parameter_servers_on_each_host(two):
    code = """
client = hvd.parameter_client()
client.exchange(0, 1, [("weight", ones(200_000), ones(200_000), (0, 1, 0, 0, 0, 0), [], 0)])
print(*(server.split(":")[0] for server in os.environ["HORA_SERVERS"].split(",")))
"""
    argv = ("-H", "h1:1,h2:1", "--servers", "2", "--no-prefix", *python(f"{BARE}import os{code}"))
    code, out, err = two.run("h1", two.horarun(*argv))
    assert code == 0, err
    assert out.splitlines() == ["10.77.0.1 10.77.0.2"] * 2
    assert_nothing_left(two)


def test_four_hosts_of_different_sizes(tmp_path):
    (tmp_path / "hosts").write_text("h1 slots=2\nh2:1 # small\nh3 slots=3\nh4\n")
    argv = ("--hostfile", str(tmp_path / "hosts"), "--network-interfaces", "none0,eth0")
    with Hosts(4, tmp_path) as hosts:
        code, out, err = hosts.run("h1", hosts.horarun(*argv, *python(REPORT)))
        assert code == 0, err
        received = reports(out)
        check_topology(received, [2, 1, 3, 1])
        assert received[0]["assignment"]["interfaces"] == ["none0", "eth0"]
        assert_nothing_left(hosts)


def test_launcher_may_run_on_a_host_without_ranks(two):
    code, out, err = two.run("h1", two.horarun("-H", "h2:2", *python(REPORT_WITHOUT_STORE)))
    assert code == 0, err
    received = reports(out)
    assert [fields["host"] for fields in received] == ["h2", "h2"]
    assert received[0]["assignment"]["store"] == ""
    assert received[0]["assignment"]["rendezvous"].startswith("hora-")


def test_one_launcher_per_host(two, tmp_path):
    secret = tmp_path / "secret"
    secret.write_text("5a" * 32 + "\n")
    secret.chmod(0o600)
    common = (
        "--nproc_per_node=2",
        "--nnodes=2",
        "--master_addr",
        "h1",
        "--master_port=29501",
        "--secret-file",
        str(secret),
    )
    jobs = [
        two.start(name, two.horarun(*common, f"--node_rank={node}", *python(REPORT_WITHOUT_STORE)))
        for node, name in enumerate(two.names)
    ]
    results = [job.communicate(timeout=DEADLINE_S) for job in jobs]
    assert [job.returncode for job in jobs] == [0, 0], results
    received = reports("".join(out for out, _ in results))
    assert [fields["assignment"]["rank"] for fields in received] == [0, 1, 2, 3]
    assert [fields["host"] for fields in received] == ["h1", "h1", "h2", "h2"]
    assert {fields["assignment"]["key"] for fields in received} == {"5a" * 32}
    assert {fields["assignment"]["store"] for fields in received} == {"10.77.0.1:29501"}
    assert {fields["env"]["MASTER_PORT"] for fields in received} == {"29502"}


def test_failed_remote_rank_ends_the_job(two, start, tmp_path):
    code = PAUSE.replace("signal.pause()", "signal.pause() if rank != '3' else sys.exit(9)")
    job = start("-H", "h1:2,h2:2", "--grace-period", "0.3", *python(code, str(tmp_path)))
    _, err = job.communicate(timeout=DEADLINE_S)
    assert job.returncode == 9
    assert " on h2) exited with code 9" in err
    assert err.splitlines()[-1] == "hora: ranks 0-2: SIGTERM from the launcher; rank 3: exit 9"
    assert_nothing_left(two)


@pytest.mark.parametrize("signum", [signal.SIGKILL, signal.SIGTERM], ids=int)
def test_killing_the_launcher_ends_all_processes(two, start, tmp_path, signum):
    job = start("-H", "h1:1,h2:2", "--grace-period", "0.3", *python(PAUSE, str(tmp_path)))
    wait_for_ranks(tmp_path, 3)
    job.send_signal(signum)
    job.communicate(timeout=DEADLINE_S)
    assert job.returncode == (-9 if signum == signal.SIGKILL else 128 + signum)
    assert_nothing_left(two)


def test_closed_ssh_session_is_reported_as_a_lost_host(two, start, tmp_path):
    job = start("-H", "h1:1,h2:1", "--grace-period", "0.3", *python(PAUSE, str(tmp_path)))
    wait_for_ranks(tmp_path, 2)
    two.stop_sshd("h2")
    _, err = job.communicate(timeout=DEADLINE_S)
    two.start_sshd("h2")
    assert job.returncode == 69
    assert "hora: h2 is lost with ranks 1: ssh exit 255: " in err
    assert "rank 0: SIGTERM from the launcher; rank 1: lost" in err
    assert_nothing_left(two)


def test_link_failure_is_detected_on_both_sides(two, start, tmp_path):
    """Both sides must time out: ssh after 3 s, and the remote agent after 10 s."""
    short_timeouts = (
        "--ssh-option",
        "ServerAliveInterval=1",
        "--heartbeat",
        "1",
        "--grace-period",
        "0.3",
    )
    job = start("-H", "h1:1,h2:1", *short_timeouts, *python(PAUSE, str(tmp_path)))
    wait_for_ranks(tmp_path, 2)
    two.set_link("h2", "down")
    try:
        _, err = job.communicate(timeout=DEADLINE_S)
        assert job.returncode == 69
        assert "h2 is lost with ranks 1: ssh exit 255: Timeout, server h2 not responding" in err
        assert_nothing_left(two)
    finally:
        two.set_link("h2", "up")


# --- startup failures ------------------------------------------------------------------------


def fail_to_start(hosts: Hosts, *argv: str) -> str:
    """Runs a job that must fail to start, and returns its stderr."""
    begin = time.monotonic()
    code, out, err = hosts.run("h1", hosts.horarun(*argv))
    assert (code, out) == (126, ""), err
    assert time.monotonic() - begin < STARTUP_FAILURE_S
    assert "Traceback" not in err
    assert_nothing_left(hosts)
    return err


def test_closed_port_and_unknown_host_are_reported(two):
    err = fail_to_start(two, "-H", "h1:1,h2:1,h9:1", "--ssh-port", "2223", "true")
    assert "h2: ssh exit 255: ssh: connect to host h2 port 2223: Connection refused" in err
    assert "h9: ssh exit 255: ssh: Could not resolve hostname h9" in err


def test_unreachable_address_is_reported(two):
    err = fail_to_start(two, "-H", "h1:1,10.77.0.99:1", "true")
    assert "10.77.0.99: " in err
    assert "No route to host" in err or "timed out" in err or "no answer" in err


def test_rejected_ssh_key_is_reported(two, tmp_path):
    subprocess.run(["ssh-keygen", "-q", "-N", "", "-f", str(tmp_path / "id")], check=True)
    options = ("--ssh-identity-file", str(tmp_path / "id"))
    err = fail_to_start(two, "-H", "h1:1,h2:1", *options, "true")
    assert "h2: ssh exit 255: " in err and "Permission denied (publickey" in err


def test_unknown_host_key_is_reported(two):
    first = ("--ssh-option", "HostKeyAlias=unknown")
    err = fail_to_start(two, "-H", "h1:1,h2:1", *first, "true")
    assert "h2: ssh exit 255: Host key verification failed. (log in once manually" in err


def test_hung_sshd_times_out(two):
    name = f"{two.namespace('h2')}"
    pids = subprocess.run(["ip", "netns", "pids", name], capture_output=True, text=True, check=True)
    daemons = [int(pid) for pid in pids.stdout.split()]
    for pid in daemons:
        os.kill(pid, signal.SIGSTOP)
    try:
        err = fail_to_start(two, "-H", "h1:1,h2:1", "--connect-timeout", "1", "true")
    finally:
        for pid in daemons:
            os.kill(pid, signal.SIGCONT)
    assert "h2: ssh exit 255: " in err and "timed out" in err


def test_unknown_interface_and_unreachable_store_are_reported(two):
    err = fail_to_start(two, "-H", "h1:1,h2:1", "--network-interfaces", "wlan7", "true")
    assert "h1 (this host): " in err and "wlan7" in err
    err = fail_to_start(two, "-H", "h1:1,h2:1", "--network-interfaces", "lo", "true")
    assert "h2: the store cannot be reached at 127.0.0.1:" in err
    assert "connection refused" in err and "--port-range" in err


def test_key_stays_secret_and_only_the_job_network_is_used(two, start, tmp_path):
    code = REPORT + PAUSE
    job = start(
        "-H",
        "h1:1,h2:1",
        "--grace-period",
        "0.3",
        "--output-dir",
        str(tmp_path),
        *python(code, str(tmp_path)),
    )
    wait_for_ranks(tmp_path, 2)
    received = (tmp_path / "rank.0" / "stdout").read_text().split("report ", 1)[1]
    raw = bytes.fromhex(json.loads(received)["assignment"]["key"])
    forms = (raw, raw.hex().encode(), base64.b64encode(raw))
    for name in two.names:
        for pid in two.processes(name):
            for file in ("cmdline", "environ"):
                content = Path(f"/proc/{pid}/{file}").read_bytes()
                assert not any(form in content for form in forms), f"{pid} {file}"
        _, sockets, _ = two.run(name, ["cat", "/proc/net/tcp", "/proc/net/tcp6"])
        rows = [line.split() for line in sockets.splitlines()]
        listening = [row[1].split(":")[0] for row in rows if len(row) > 3 and row[3] == "0A"]
        own = bytes(reversed([int(part) for part in two.address(name).split(".")])).hex().upper()
        assert set(listening) == {own}
    job.send_signal(signal.SIGTERM)
    _, err = job.communicate(timeout=DEADLINE_S)
    assert raw.hex() not in err
