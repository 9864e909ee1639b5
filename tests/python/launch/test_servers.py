"""Parameter servers that horarun starts, and a standalone server."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest
from hora.errors import UsageError
from hora.launch.cli import parse
from support.jobs.launched import DEADLINE_S, environment, wait_until_gone

# Pushes ones for 40 steps. Halfway, it prints the servers' addresses and waits until the FIFO GO is
# opened, if there is one. It avoids torch, whose import takes longer than the whole script.
_TRAINING_SCRIPT = f"""
import os, sys
sys.path.insert(0, {str(Path(__file__).parents[1])!r})
from support.jobs import bare
client = bare.parameter_client()
values, ones = bare.full(300_000, 0.0), bare.ones(300_000)
for step in range(40):
    client.exchange(step, 1, [("weight", values, ones, (0, 1, 0, 0, 0, 0), [], 0)])
    if step == 20:
        print("servers", os.environ["HORA_SERVERS"], flush=True)
        if "GO" in os.environ:
            os.open(os.environ["GO"], os.O_RDONLY)
print("result", *set(values.tolist()), flush=True)
"""


def server_pids(addresses: str) -> list[int]:
    """Returns the pid of the server at each address."""
    found = {}
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            try:
                argv = (entry / "cmdline").read_bytes().decode().split("\0")
            except OSError:
                continue
            if "--listen" in argv:
                found[argv[argv.index("--listen") + 1]] = int(entry.name)
    return [found[address] for address in addresses.split(",")]


@pytest.fixture
def go(tmp_path) -> Path:
    """Returns a FIFO on which the ranks block until it is opened for writing."""
    os.mkfifo(tmp_path / "go")
    return tmp_path / "go"


@pytest.mark.parametrize("hosts", ["-np 2", "-H one:1,two:1 --network-interfaces lo"])
def test_killed_server_is_restarted(ssh, start, go, hosts):
    argv = [*hosts.split(), "-x", f"GO={go}", "--servers", "2"]
    launch = start(*argv, "--", sys.executable, "-c", _TRAINING_SCRIPT)
    addresses = launch.wait_for(2, "servers ")[0]
    pids = server_pids(addresses)
    os.kill(pids[0], signal.SIGKILL)
    wait_until_gone(pids[:1])
    with go.open("w"):
        assert launch.wait_for(2, "result ") == ["40.0"] * 2  # the ranks restore the lost state
    code, errors = launch.end()
    assert code == 0
    first = addresses.split(",")[0]
    assert f"the parameter server at {first} has exited (signal 9); restarting it" in errors
    wait_until_gone(pids)


@pytest.mark.parametrize("hosts", ["-np 1", "-H one:1 --network-interfaces lo"])
def test_servers_end_with_a_launcher_that_is_killed(ssh, start, go, hosts):
    argv = [*hosts.split(), "-x", f"GO={go}", "--servers", "1"]
    launch = start(*argv, "--", sys.executable, "-c", _TRAINING_SCRIPT)
    pids = server_pids(launch.wait_for(1, "servers ")[0])
    launch.process.kill()
    wait_until_gone(pids)


def test_servers_are_spread_over_the_hosts():
    argv = ["-H", "one:2,two:1,three:1", "--servers", "4"]
    spread = parse([*argv, "true"])
    assert [spread.servers_on_host(host) for host in range(3)] == [2, 1, 1]
    elastic = parse([*argv, "--min-np", "1", "true"])  # the launcher runs these servers
    assert [elastic.servers_on_host(host) for host in range(3)] == [0, 0, 0]


def test_servers_work_with_one_launcher_per_node(start, tmp_path):
    secret = tmp_path / "secret"
    secret.touch(mode=0o600)
    secret.write_text("ab" * 32)
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = str(probe.getsockname()[1])
    argv = ["--nnodes", "2", "--nproc-per-node", "1", "--master-addr", "127.0.0.1"]
    argv += ["--master-port", port, "--secret-file", str(secret), "--servers", "2"]
    nodes = [
        start(*argv, "--node-rank", node, "--", sys.executable, "-c", _TRAINING_SCRIPT)
        for node in "10"
    ]
    for node in nodes:
        node.wait_for(1, "result 40.0")
        assert node.end()[0] == 0


def test_servers_flag_is_rejected_with_slurm():
    with pytest.raises(UsageError, match="--servers is for ranks that horarun starts"):
        parse(["--slurm", "-np", "2", "--servers", "2", "true"])


def test_standalone_server_serves_and_saves_a_snapshot(tmp_path):
    argv = [sys.executable, "-m", "hora.cli", "server"]
    secret = tmp_path / "secret"
    rejected = subprocess.run(
        [*argv, "--secret-file", str(secret)],
        env=environment(),
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )
    assert (rejected.returncode, rejected.stdout) == (1, "")
    assert f"hora server: secret file {secret}: No such file" in rejected.stderr
    secret.touch(mode=0o600)
    secret.write_text("ab" * 32)
    snapshot = tmp_path / "snapshot"
    more = {"HORA_SECRET_FILE": str(secret)}
    server = subprocess.Popen(
        [*argv, "--snapshot", str(snapshot)], env=environment(**more), stdout=subprocess.PIPE
    )
    try:
        name, _, address = server.stdout.readline().decode().strip().partition("=")
        ran = subprocess.run(
            [sys.executable, "-c", _TRAINING_SCRIPT],
            env=environment(**more, **{name: address}),
            capture_output=True,
            text=True,
            timeout=DEADLINE_S,
            check=True,
        )
        assert "result 40.0" in ran.stdout
        server.terminate()
        assert server.wait(DEADLINE_S) == 0
    finally:
        server.kill()
        server.stdout.close()
        server.wait(DEADLINE_S)
    assert snapshot.stat().st_size > 4 * 300_000
