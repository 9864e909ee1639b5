"""The errors on all hosts after a crash, a hang, a mismatch or an invalid setting."""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import pytest
from support.jobs.fork_server import forked_python
from support.jobs.waiting import wait_until
from support.network.hosts import Hosts

pytest.importorskip("torch")

import hora
from support.jobs.bare import BARE, TORCH

pytestmark = pytest.mark.extended

DEADLINE_S = 60.0  # for a whole job, including the import of torch
# Exceeds DEADLINE_S, so a test fails if a rank reports a startup error only at its timeout.
LONG_START_TIMEOUT = ("-x", "HORA_START_TIMEOUT_SECONDS=600")
RANKS = 4  # two on each host

# Must be appended to BARE or TORCH.
TRAIN_FOREVER = """
import os, sys
def record(what, text):
    path = f"{sys.argv[1]}/{what}.{hvd.rank() if hvd.is_initialized() else os.environ['RANK']}"
    with open(path + ".tmp", "w") as out:
        out.write(text)
    os.rename(path + ".tmp", path)
hvd.init()
tensors = [ones(size) for size in (1, 1000, 300_000)]
begun = False
try:
    while True:
        for handle in [hvd.allreduce_async_(t, name=str(len(t)), op=hvd.Max) for t in tensors]:
            hvd.synchronize(handle)
        if not begun:
            record("pid", str(os.getpid()))
            begun = True
except hvd.PeerFailedError as error:
    record("error", f"{error.reason.name} {error}")
    sys.exit(3)
"""

# Must be appended to BARE. argv: a directory, the ranks whose errors this rank waits for, then
# triples (host or *, variable, value) to set.
START = """
import os, sys
from support.jobs.waiting import wait_until
folder, awaited, *settings = sys.argv[1:]
for host, name, value in zip(*[iter(settings)] * 3):
    if host in ("*", os.uname().nodename):
        os.environ[name] = value
path = f"{folder}/error.{os.environ['RANK']}"
try:
    hvd.init()
except hvd.HoraError as error:
    draft = f"{path}.{os.getpid()}.tmp"
    with open(draft, "w") as out:
        out.write(str(error))
    os.rename(draft, path)
    # The first exit makes the launcher terminate its other ranks.
    for rank in awaited.split():
        wait_until(lambda: os.path.exists(f"{folder}/error.{rank}"), f"the error of rank {rank}")
    sys.exit(3)
"""


Start = Callable[..., subprocess.Popen[str]]


@pytest.fixture
def start(two: Hosts) -> Iterator[Start]:
    """Starts horarun on h1 in the background; it is killed at the end of the test."""
    running = []

    def start(code: str, *arguments: str, options: tuple[str, ...] = ()) -> subprocess.Popen[str]:
        argv = ("-H", "h1:2,h2:2", *options, "-x", "OMP_NUM_THREADS=1")
        argv += ("-x", "CUDA_VISIBLE_DEVICES=")
        python = forked_python() if code.startswith(TORCH) else sys.executable
        program = ("--", python, "-c", code, *arguments)
        running.append(two.start("h1", two.horarun(*argv, *program)))
        return running[-1]

    yield start
    for process in running:
        process.kill()
        process.communicate()


def assert_nothing_left(hosts: Hosts) -> None:
    """Asserts that no process is left, and no listener except sshd on port 2222."""
    wait_until(lambda: not any(map(hosts.processes, hosts.names)), "the end of all processes")
    for name in hosts.names:
        assert listening_ports(hosts, name) == {2222}


def listening_ports(hosts: Hosts, name: str) -> set[int]:
    _, text, _ = hosts.run(name, ["cat", "/proc/net/tcp", "/proc/net/tcp6"])
    rows = [line.split() for line in text.splitlines()]
    return {int(row[1].rpartition(":")[2], 16) for row in rows if len(row) > 3 and row[3] == "0A"}


def training(
    start: Start, folder: Path, engine: str = BARE, **options: tuple[str, ...]
) -> list[int]:
    """Starts the job. Returns the ranks' pids once every rank has completed a step."""
    job = start(engine + TRAIN_FOREVER, str(folder), **options)
    files = [folder / f"pid.{rank}" for rank in range(RANKS)]
    wait_until(
        lambda: job.poll() is not None or all(file.exists() for file in files), "the training"
    )
    assert job.poll() is None, job.communicate()
    return [int(file.read_text()) for file in files]


def check_errors(folder: Path, patterns: dict[int, str]) -> None:
    """Asserts that each rank reports a lost peer, with a message that matches its pattern.

    Without HORA_HEARTBEAT_SECONDS, the only competing timeout is the stall timeout of five minutes.
    """
    for rank, pattern in patterns.items():
        file = folder / f"error.{rank}"
        wait_until(file.exists, f"the error of rank {rank}")
        reason, _, message = file.read_text().partition(" ")
        assert reason == "PEER_EXITED", f"rank {rank}: {reason}: {message}"
        assert re.search(pattern, message), f"rank {rank}: {message}"


def agents(hosts: Hosts, name: str) -> list[int]:
    def is_agent(pid: int) -> bool:
        try:
            return b"hora.launch.remote.agent" in Path(f"/proc/{pid}/cmdline").read_bytes()
        except OSError:
            return False

    return sorted(filter(is_agent, hosts.processes(name)))


# --- faults in a running job ---------------------------------------------------------------------


@pytest.mark.parametrize(
    ("victim", "engine"),
    [(0, BARE), (1, BARE), (2, BARE), (3, TORCH)],
    ids=["0", "1", "2", "with torch"],
)
def test_killed_rank_is_named_on_all_hosts(two, start, tmp_path, victim, engine):
    pids = training(start, tmp_path, engine)
    os.kill(pids[victim], signal.SIGKILL)
    patterns = {rank: rf"\brank {victim}\b" for rank in range(RANKS) if rank != victim}
    check_errors(tmp_path, patterns)
    assert_nothing_left(two)


@pytest.mark.parametrize("which", ["first", "last", "all"])
def test_killed_agent_fails_the_ranks_of_the_other_host(two, start, tmp_path, which):
    training(start, tmp_path)
    found = agents(two, "h2")
    assert found
    for pid in {"first": found[:1], "last": found[-1:], "all": found}[which]:
        os.kill(pid, signal.SIGKILL)
    check_errors(tmp_path, dict.fromkeys((0, 1), r"\brank [23]\b|\bh2\b"))
    assert_nothing_left(two)


def test_broken_ssh_connection_fails_the_ranks_of_the_other_host(two, start, tmp_path):
    training(start, tmp_path)
    two.stop_sshd("h2")
    try:
        patterns = dict.fromkeys((0, 1), r"\brank [23]\b|\bh2\b")
        check_errors(tmp_path, patterns)
        wait_until(lambda: not any(map(two.processes, two.names)), "the end of all processes")
    finally:
        two.start_sshd("h2")
    assert_nothing_left(two)


HEARTBEAT = ("-x", "HORA_HEARTBEAT_SECONDS=1", "--grace-period", "0.5")
SILENT = "has been silent for"  # only the heartbeat timeout reports that


def test_link_failure_is_reported_on_both_hosts(two, start, tmp_path):
    """The launcher and the agents also time out, after ten heartbeat timeouts."""
    training(start, tmp_path, options=("-x", "HORA_HEARTBEAT_SECONDS=0.8", "--grace-period", "0.5"))
    two.set_link("h2", "down")
    try:
        patterns = {rank: rf"\bh{2 if rank < 2 else 1}\b.*{SILENT}" for rank in range(RANKS)}
        check_errors(tmp_path, patterns)
        wait_until(lambda: not any(map(two.processes, two.names)), "the end of all processes")
    finally:
        two.set_link("h2", "up")
    assert_nothing_left(two)


@pytest.mark.parametrize(("stopped", "host"), [((2, 3), "h2"), ((0, 1), "h1")])
def test_stopped_host_is_named_by_the_other(two, start, tmp_path, stopped, host):
    pids = training(start, tmp_path, options=HEARTBEAT)
    for rank in stopped:
        os.kill(pids[rank], signal.SIGSTOP)
    patterns = {rank: rf"\b{host}\b.*{SILENT}" for rank in range(RANKS) if rank not in stopped}
    check_errors(tmp_path, patterns)
    assert_nothing_left(two)


# --- startup failures ----------------------------------------------------------------------------


def fail_to_start(two: Hosts, start: Start, folder: Path, *settings: str) -> dict[int, str]:
    """Returns the error message of each rank. Asserts that nothing hangs or is left behind."""
    options = (*LONG_START_TIMEOUT, "--grace-period", "0.5")
    job = start(BARE + START, str(folder), "0 1 2 3", *settings, options=options)
    out, err = job.communicate(timeout=DEADLINE_S)
    assert job.returncode == 3, out + err
    assert_nothing_left(two)
    return {rank: (folder / f"error.{rank}").read_text() for rank in range(RANKS)}


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("HORA_BACKEND", "carrier-pigeon"),
        ("HORA_DATA_PLANE", "plain"),
        ("HORA_CONTROL_PLANE", "none"),
        ("HORA_HEARTBEAT_SECONDS", "-1"),
        ("HORA_HEARTBEAT_SECONDS", "nan"),
        ("HORA_HEARTBEAT_SECONDS", "soon"),
    ],
)
def test_invalid_setting_is_named_on_all_ranks(two, start, tmp_path, name, value):
    found = fail_to_start(two, start, tmp_path, "*", name, value)
    for message in found.values():
        assert name in message and value in message


@pytest.mark.parametrize(
    ("name", "value"),
    [("HORA_HEARTBEAT_SECONDS", "soon"), ("HORA_START_TIMEOUT_SECONDS", "later")],
)
def test_invalid_setting_of_one_host_is_named_on_all_ranks(two, start, tmp_path, name, value):
    found = fail_to_start(two, start, tmp_path, "h2", name, value)
    for rank, message in found.items():
        assert name in message and value in message, f"rank {rank}: {message}"
        assert rank > 1 or re.search("rank [23] on h2 cannot join", message), (
            f"rank {rank}: {message}"
        )


@pytest.mark.parametrize(
    ("name", "ours", "theirs"),
    [
        ("HORA_BACKEND", "tcp", "flat-tcp"),
        ("HORA_DATA_PLANE", "tls", "auth"),
    ],
)
def test_setting_mismatch_between_hosts_is_named(two, start, tmp_path, name, ours, theirs):
    found = fail_to_start(two, start, tmp_path, "h1", name, ours, "h2", name, theirs)
    for rank, message in found.items():
        assert name in message, f"rank {rank}: {message}"


@pytest.mark.parametrize(("backend", "plane"), [("mpi", "tls"), ("flat-mpi", "auth")])
def test_data_plane_that_the_backend_lacks_is_rejected(two, start, tmp_path, backend, plane):
    settings = ("*", "HORA_BACKEND", backend, "h2", "HORA_DATA_PLANE", plane)
    found = fail_to_start(two, start, tmp_path, *settings)
    library = backend.rpartition("-")[2]
    for rank, message in found.items():
        assert f"HORA_DATA_PLANE={plane}" in message, f"rank {rank}: {message}"
        assert f"is not supported by {library}" in message, f"rank {rank}: {message}"


@pytest.mark.parametrize("backend", ["gloo", "flat-gloo"])
def test_plugin_missing_on_one_host_is_named(two, start, tmp_path, backend):
    settings = ("*", "HORA_BACKEND", backend, "h2", "HORA_PLUGIN_DIRECTORY", "/nowhere")
    found = fail_to_start(two, start, tmp_path, *settings)
    for rank, message in found.items():
        assert "/nowhere/hora_gloo.so" in message, f"rank {rank}: {message}"
        assert rank > 1 or "rank 2 on h2 cannot join" in message, f"rank {rank}: {message}"


def test_node_warns_while_it_waits_for_node_0(two, tmp_path):
    secret = tmp_path / "secret"
    secret.write_text("7b" * 32 + "\n")
    secret.chmod(0o600)
    argv = two.horarun(
        "--nproc-per-node=1",
        "--nnodes=2",
        "--node-rank=1",
        "--master-addr=10.77.0.1",
        "--master-port=29502",
        "--secret-file",
        str(secret),
        "-x",
        "HORA_START_TIMEOUT_SECONDS=4",
        "--",
        sys.executable,
        "-c",
        BARE + "hvd.init()",
    )
    code, _, err = two.run("h2", argv)
    assert code != 0
    lines = [
        line for line in err.splitlines() if "rank 1 is still waiting for the job's store" in line
    ]
    assert len(lines) == 1, err
    assert "10.77.0.1:29502: connection refused" in lines[0] and "times out in 2 s" in lines[0]
    assert_nothing_left(two)


def test_unknown_interfaces_prevent_the_start(two):
    argv = ("-H", "h1:1,h2:1", "-x", "HORA_NETWORK_INTERFACES=no/such,0.0.0.0/99", "true")
    code, _, err = two.run("h1", two.horarun("--connect-timeout=600", *argv))
    assert code == 126, err
    assert "no/such" in err and "eth0" in err
    assert_nothing_left(two)


def test_version_mismatch_prevents_the_start(two, tmp_path):
    folder = Path(hora.__file__).parent
    shutil.copytree(folder, tmp_path / "hora", ignore=shutil.ignore_patterns("__pycache__"))
    version = tmp_path / "hora" / "version.py"
    version.write_text(version.read_text().replace(f'"{hora.__version__}"', '"99.1.2"'))
    python = tmp_path / "python"
    # The wrapper gets ("-c", code, directory of hora) and substitutes the modified copy.
    script = f'export PYTHONPATH={tmp_path}; exec {sys.executable} "$1" "$2" {tmp_path}'
    python.write_text(f"#!/bin/sh\n{script}\n")
    python.chmod(0o755)
    options = ("-H", "h1:1,h2:1", "--connect-timeout=600", "--remote-python", str(python))
    code, _, err = two.run("h1", two.horarun(*options, "true"))
    assert code == 126, err
    assert f"h2: hora 99.1.2 is installed there, but {hora.__version__} here" in err
    assert_nothing_left(two)


def test_duplicate_rank_is_rejected(two, tmp_path):
    """Two launchers claim to be node 1, and node 2 never starts."""
    secret = tmp_path / "secret"
    secret.write_text("7b" * 32 + "\n")
    secret.chmod(0o600)
    argv = two.horarun(
        "--nproc_per_node=1",
        "--nnodes=3",
        "--master_addr",
        "h1",
        "--master_port=29501",
        "--secret-file",
        str(secret),
        "--grace-period",
        "1",
        *LONG_START_TIMEOUT,
    )
    program = ("--", sys.executable, "-c", BARE + START, str(tmp_path), "0 1")
    jobs = [
        two.start(name, [*argv, f"--node_rank={node}", *program])
        for name, node in (("h1", 0), ("h2", 1), ("h2", 1))
    ]
    results = [job.communicate(timeout=DEADLINE_S) for job in jobs]
    assert [job.returncode for job in jobs] == [3, 3, 3], results
    for rank in (0, 1):
        text = (tmp_path / f"error.{rank}").read_text()
        assert re.search(r"rank 1 is claimed by two processes: one at 10\.77\.0\.2:\d+ and", text)
    assert_nothing_left(two)


def secret_file(folder: Path, name: str, digits: str) -> str:
    """Writes a file for --secret-file and returns its path."""
    path = folder / name
    path.write_text(digits * 32 + "\n")
    path.chmod(0o600)
    return str(path)


def run_both(two: Hosts, ours: Sequence[str], theirs: Sequence[str]) -> list[str]:
    """Runs two ranks on each host, expecting failure. Returns each stderr."""
    common = ("--nproc-per-node=2", "--nnodes=2", "--master-addr=10.77.0.1", "--grace-period=1")
    jobs = [
        two.start(f"h{node + 1}", two.horarun(*common, f"--node-rank={node}", *argv))
        for node, argv in enumerate((ours, theirs))
    ]
    stderrs = [job.communicate(timeout=DEADLINE_S)[1] for job in jobs]
    assert all(job.returncode for job in jobs), stderrs
    return stderrs


def test_rank_that_exits_under_another_launcher_is_named(two, tmp_path):
    secret = ("--secret-file", secret_file(tmp_path, "secret", "7b"), "--master-port=29503")
    program = ("--", sys.executable, "-c", BARE + START, str(tmp_path), "0 1")
    run_both(two, (*secret, *LONG_START_TIMEOUT, *program), (*secret, "--", "sh", "-c", "exit 7"))
    for rank in (0, 1):
        text = (tmp_path / f"error.{rank}").read_text()
        expected = r"rank [23] \(pid \d+ on h2\) exited with code 7 before the rendezvous completed"
        assert re.search(expected, text), text
    assert_nothing_left(two)


@pytest.mark.allow_stderr("rejected a connection")
def test_wrong_key_is_rejected_without_ending_the_job(two, tmp_path):
    """Ranks with the wrong key fail at once. The others keep waiting, and name the rejection."""

    def arguments(digits: str, start_timeout_s: int, ranks: str) -> tuple[str, ...]:
        secret = ("--secret-file", secret_file(tmp_path, f"secret{digits}", digits))
        options = ("--master-port=29504", "-x", f"HORA_START_TIMEOUT_SECONDS={start_timeout_s}")
        return (*secret, *options, "--", sys.executable, "-c", BARE + START, str(tmp_path), ranks)

    stderrs = run_both(two, arguments("7b", 6, "0 1"), arguments("7c", 600, "2 3"))
    for rank in (2, 3):
        text = (tmp_path / f"error.{rank}").read_text()
        assert "must be the same on all hosts (--secret-file)" in text
    warning = r"rejected a connection to 10\.77\.0\.1:29504 from 10\.77\.0\.2:"
    assert re.search(warning, stderrs[0])
    for rank in (0, 1):
        text = (tmp_path / f"error.{rank}").read_text()
        assert "missing 2-3" in text and "rejected" in text, text
    assert_nothing_left(two)
