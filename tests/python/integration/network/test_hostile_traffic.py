"""A job under unauthenticated traffic stays correct and responsive, and does not leak its key."""

from __future__ import annotations

import base64
import json
import os
import re
import signal
import stat
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from hora.introspection import gloo_built
from support.jobs.waiting import wait_until
from support.network import packets, unauthenticated_client
from support.network.hosts import Hosts

pytestmark = pytest.mark.extended

DEADLINE_S = 60.0
ATTACK_S = 6.0
RANKS = 4
SSH_PORT = 2222
PATTERN = b"the quick brown fox of this job jumps over the lazy network. "

CHECK = str(Path(__file__).with_name("checked_sums_program.py"))


@pytest.fixture
def three(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Hosts]:
    """Hosts h1 and h2 run the job. The client runs on h3, which shares a second network with h1."""
    with Hosts(3, tmp_path_factory.mktemp("three")) as hosts:
        job_namespace, client_namespace = (hosts.namespace(name) for name in ("h1", "h3"))
        ip = ["ip", "-n", job_namespace]
        peer = ["type", "veth", "peer", "name", "eth1", "netns", client_namespace]
        subprocess.run([*ip, "link", "add", "eth1", *peer], check=True)
        for namespace, number in ((job_namespace, 1), (client_namespace, 3)):
            ip = ["ip", "-n", namespace]
            subprocess.run([*ip, "addr", "add", f"10.78.0.{number}/24", "dev", "eth1"], check=True)
            subprocess.run([*ip, "link", "set", "eth1", "up"], check=True)
        yield hosts


class Job:
    """A job on h1 and h2 that checks all received data, with a recording of h1's traffic."""

    def __init__(self, hosts: Hosts, folder: Path, bytes_per_stream: int, *options: str) -> None:
        self.hosts = hosts
        self.folder = folder
        self._recording = folder / "recording"
        argv = [sys.executable, packets.__file__, str(self._recording), str(bytes_per_stream)]
        self._recorder = hosts.start("h1", argv)
        assert self._recorder.stdout
        assert self._recorder.stdout.readline() == "recording\n"
        argv = ["-H", "h1:2,h2:2", "-x", "OMP_NUM_THREADS=1", *options, "--"]
        argv += [sys.executable, CHECK, str(folder), PATTERN.decode()]
        self.process = hosts.start("h1", hosts.horarun(*argv))

    def wait_for_steps(self, count: int) -> None:
        def done() -> bool:
            files = [self.folder / f"steps.{rank}" for rank in range(RANKS)]
            return all(file.exists() and int(file.read_text()) >= count for file in files)

        wait_until(lambda: done() or self.process.poll() is not None, f"{count} steps")
        assert self.process.poll() is None, self.process.communicate()

    def steps(self) -> int:
        return int((self.folder / "steps.0").read_text())

    def listeners(self) -> list[str]:
        """Returns every address that the job listens on, in the network that both hosts share."""
        found = []
        for name in ("h1", "h2"):
            _, text, _ = self.hosts.run(name, ["cat", "/proc/net/tcp", "/proc/net/tcp6"])
            rows = [line.split() for line in text.splitlines()]
            for row in (row for row in rows if len(row) > 3 and row[3] == "0A"):
                address, _, port = row[1].rpartition(":")
                if int(port, 16) == SSH_PORT:
                    continue
                assert len(address) == 8, f"{name} listens on IPv6: {row[1]}"
                dotted = ".".join(str(byte) for byte in reversed(bytes.fromhex(address)))
                own = self.hosts.address(name)
                assert dotted in (own, own.replace("10.77.", "10.78.")), (
                    f"{name} listens on {dotted}"
                )
                if dotted == own:
                    found.append(f"{dotted}:{int(port, 16)}")
        return found

    def recorded(self) -> dict[packets.Endpoints, bytes]:
        """Stops the recording and returns the recorded streams."""
        if self._recorder.poll() is None:
            for pid in self.hosts.processes("h1"):
                if packets.__file__.encode() in Path(f"/proc/{pid}/cmdline").read_bytes():
                    os.kill(pid, signal.SIGTERM)
            out, err = self._recorder.communicate(timeout=DEADLINE_S)
            assert self._recorder.returncode == 0, out + err
        return packets.read(self._recording)

    def finish(self) -> tuple[str, list[str]]:
        """Stops the job cleanly. Returns its output and each rank's "steps wrong" line."""
        (self.folder / "stop").touch()
        out, err = self.process.communicate(timeout=DEADLINE_S)
        assert self.process.returncode == 0, out + err
        return out + err, [(self.folder / f"result.{rank}").read_text() for rank in range(RANKS)]

    def close(self) -> None:
        for process in (self.process, self._recorder):
            process.kill()
            process.communicate()


@pytest.fixture
def start(three: Hosts, tmp_path: Path) -> Iterator[Callable[..., Job]]:
    jobs: list[Job] = []

    def start(bytes_per_stream: int, *options: str) -> Job:
        jobs.append(Job(three, tmp_path, bytes_per_stream, *options))
        return jobs[-1]

    yield start
    for job in jobs:
        job.close()


def memory_kib(hosts: Hosts) -> dict[int, int]:
    """Returns the resident memory of every process of the job, by pid."""
    found = {}
    for pid in [*hosts.processes("h1"), *hosts.processes("h2")]:
        if size := re.search(r"VmRSS:\s+(\d+)", Path(f"/proc/{pid}/status").read_text()):
            found[pid] = int(size[1])
    return found


def run_on(hosts: Hosts, code: str, *arguments: str) -> str:
    status, out, err = hosts.run("h3", [sys.executable, "-c", code, *arguments])
    assert status == 0, err
    return out.strip()


CONNECT = """
import socket, sys
try:
    socket.create_connection((sys.argv[1], int(sys.argv[2])), 2).close()
    print("connected")
except ConnectionRefusedError:
    print("refused")
"""


@pytest.mark.parametrize("options", [(), ("-x", "HORA_DATA_PLANE=auth")], ids=["tls", "auth"])
@pytest.mark.allow_stderr("rejected a connection")
def test_unauthenticated_traffic_does_not_affect_the_job(
    three, start, tmp_path, record_property, options
):
    job = start(8 << 10, *options)
    job.wait_for_steps(5)
    targets = job.listeners()
    assert len(targets) >= 1 + RANKS, targets  # the store's, and each rank's
    streams = [content for (_, to), content in job.recorded().items() if to in targets]
    hellos = [content for content in streams if len(content) > unauthenticated_client.HELLO_BYTES]
    assert len(hellos) >= RANKS
    plan = tmp_path / "plan"
    recorded = [content.hex() for content in sorted(hellos, key=len)[:: len(hellos) // 4 or 1]]
    plan.write_text(
        json.dumps(
            {
                "source": three.address("h3"),
                "targets": targets,
                "seconds": ATTACK_S,
                "stop_file": str(tmp_path / "stop_client"),
                "recorded": recorded,
            }
        )
    )
    before = memory_kib(three)
    client = three.start("h3", [sys.executable, unauthenticated_client.__file__, str(plan)])
    try:
        attacks = json.loads(client.stdout.readline() or "null")
        # The traffic continues until the job has opened the connections of two more process sets.
        job.wait_for_steps(job.steps() + 10)
    finally:
        (tmp_path / "stop_client").touch()
        _, err = client.communicate(timeout=DEADLINE_S)
    assert client.returncode == 0, err
    after = memory_kib(three)
    job.wait_for_steps(job.steps() + 5)  # the job still makes progress
    output, results = job.finish()
    print(attacks, results, {pid: after[pid] - before[pid] for pid in before})
    record_property("attacks", attacks)
    record_property("steps wrong", results)
    assert [result.split()[1] for result in results] == ["0"] * RANKS
    assert all(after[pid] - before[pid] < 200 << 10 for pid in before)
    assert "Traceback" not in output
    assert len(output) < 100_000  # rejected connections do not flood the log


@pytest.mark.allow_stderr("rejected a connection")
def test_only_the_chosen_interface_answers(three, start):
    job = start(1, "--network-interfaces", "eth0")
    job.wait_for_steps(5)
    on_h1 = [one.split(":") for one in job.listeners() if one.startswith(three.address("h1"))]
    for address, port in on_h1:
        assert run_on(three, CONNECT, address, port) == "connected"
        assert run_on(three, CONNECT, "10.78.0.1", port) == "refused"
        _, out, _ = three.run("h1", [sys.executable, "-c", CONNECT, "127.0.0.1", port])
        assert out.strip() == "refused"
    _, results = job.finish()
    assert all(result.split()[1] == "0" for result in results)


def encodings_of(key: bytes) -> tuple[bytes, ...]:
    return (key, key.hex().encode(), key.hex().upper().encode(), base64.b64encode(key)[:-2])


@pytest.mark.parametrize(("plane", "backend"), [("tls", "tcp"), ("auth", "tcp"), ("tls", "gloo")])
def test_key_and_encrypted_data_do_not_leak(three, start, tmp_path, plane, backend):
    if backend == "gloo" and not gloo_built():
        pytest.skip("hora was built without Gloo (Debian: libgloo-dev)")
    logs = tmp_path / "logs"
    settings = ("--backend", backend, "--data-plane", plane, "-x", "HORA_LOG_LEVEL=debug")
    job = start(4 << 20, *settings, "-x", f"TMPDIR={tmp_path}", "--output-dir", str(logs))
    job.wait_for_steps(5)
    key = bytes.fromhex((tmp_path / "key.0").read_text())
    encodings = encodings_of(key)

    def leaks(content: bytes) -> bool:
        return any(form in content for form in encodings)

    for pid in filter(str.isdigit, os.listdir("/proc")):
        for file in ("cmdline", "environ"):
            try:
                content = Path(f"/proc/{pid}/{file}").read_bytes()
            except OSError:  # the process has exited
                continue
            assert not leaks(content), f"{pid} {file}"
    wire = job.recorded()
    output, results = job.finish()
    assert all(result.split()[1] == "0" for result in results)
    assert not leaks(output.encode())
    readable = [*logs.rglob("*"), *Path("/dev/shm").glob("hora*"), *tmp_path.iterdir()]
    for path in filter(Path.is_file, readable):
        if path.is_relative_to(logs) or path.stat().st_mode & (stat.S_IRGRP | stat.S_IROTH):
            assert not leaks(path.read_bytes()), path
    assert sum(map(len, wire.values())) > 1 << 20
    between = "".join(f"{source} {to}\n" for source, to in wire)
    assert not any(leaks(content) for content in wire.values()), between
    seen = any(PATTERN in content for content in wire.values())
    assert seen == (plane == "auth"), between
