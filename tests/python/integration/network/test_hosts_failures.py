"""The errors on all hosts after a crash, a hang, a mismatch or an invalid setting."""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
import time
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
LIMIT_S = 5.0  # from a fault to the error on every surviving rank
RANKS = 4  # two on each host

# Must be appended to BARE or TORCH.
TRAIN_FOREVER = """
import os, sys, time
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
    record("error", f"{time.monotonic()} {error}")
    sys.exit(3)
"""

# Must be appended to BARE. argv: a directory, then triples (host or *, variable, value) to set.
START = """
import os, sys, time
folder, settings = sys.argv[1], sys.argv[2:]
for host, name, value in zip(*[iter(settings)] * 3):
    if host in ("*", os.uname().nodename):
        os.environ[name] = value
path = f"{folder}/error.{os.environ['RANK']}"
begun = time.monotonic()
try:
    hvd.init()
except hvd.HoraError as error:
    draft = f"{path}.{os.getpid()}.tmp"
    with open(draft, "w") as out:
        out.write(f"{time.monotonic() - begun} {error}")
    os.rename(draft, path)
    # Wait for all ranks' errors, because the first exit makes the launcher terminate the others.
    while len([n for n in os.listdir(folder) if n[:5] == "error" and n[-1] != "p"]) < 4:
        time.sleep(0.02)
        if time.monotonic() - begun > 4:
            break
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


def errors(folder: Path, ranks: set[int]) -> dict[int, tuple[float, str]]:
    """Returns the time and the message of each rank's error."""
    files = {rank: folder / f"error.{rank}" for rank in ranks}
    wait_until(lambda: all(file.exists() for file in files.values()), "every rank's error", 20)
    parts = {rank: file.read_text().partition(" ") for rank, file in files.items()}
    return {rank: (float(when), message) for rank, (when, _, message) in parts.items()}


def check_errors(
    folder: Path, start_time: float, patterns: dict[int, str], record: Callable[[str, object], None]
) -> None:
    """Asserts that each rank failed in time with a message that matches its pattern."""
    found = errors(folder, set(patterns))
    slowest = max(when for when, _ in found.values()) - start_time
    record("seconds until every survivor had its error", slowest)
    print(f"slowest error after {slowest:.3f} s: {sorted(found.items())}")
    for rank, pattern in patterns.items():
        assert re.search(pattern, found[rank][1]), f"rank {rank}: {found[rank][1]}"
    assert slowest < LIMIT_S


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
def test_killed_rank_is_named_on_all_hosts(two, start, tmp_path, record_property, victim, engine):
    pids = training(start, tmp_path, engine)
    start_time = time.monotonic()
    os.kill(pids[victim], signal.SIGKILL)
    patterns = {rank: rf"\brank {victim}\b" for rank in range(RANKS) if rank != victim}
    check_errors(tmp_path, start_time, patterns, record_property)
    assert_nothing_left(two)


@pytest.mark.parametrize("which", ["first", "last", "all"])
def test_killed_agent_fails_the_ranks_of_the_other_host(
    two, start, tmp_path, record_property, which
):
    training(start, tmp_path)
    found = agents(two, "h2")
    assert found
    start_time = time.monotonic()
    for pid in {"first": found[:1], "last": found[-1:], "all": found}[which]:
        os.kill(pid, signal.SIGKILL)
    check_errors(
        tmp_path, start_time, dict.fromkeys((0, 1), r"\brank [23]\b|\bh2\b"), record_property
    )
    assert_nothing_left(two)


def test_broken_ssh_connection_fails_the_ranks_of_the_other_host(
    two, start, tmp_path, record_property
):
    training(start, tmp_path)
    start_time = time.monotonic()
    two.stop_sshd("h2")
    try:
        patterns = dict.fromkeys((0, 1), r"\brank [23]\b|\bh2\b")
        check_errors(tmp_path, start_time, patterns, record_property)
        wait_until(lambda: not any(map(two.processes, two.names)), "the end of all processes")
    finally:
        two.start_sshd("h2")
    assert_nothing_left(two)


HEARTBEAT = ("-x", "HORA_HEARTBEAT_SECONDS=1", "--grace-period", "0.5")


def test_link_failure_is_reported_on_both_hosts(two, start, tmp_path, record_property):
    """The launcher and the agents also time out, after ten heartbeats instead of 30 s."""
    training(start, tmp_path, options=("-x", "HORA_HEARTBEAT_SECONDS=0.8", "--grace-period", "0.5"))
    start_time = time.monotonic()
    two.set_link("h2", "down")
    try:
        patterns = {rank: r"\bh2\b" if rank < 2 else r"\bh1\b" for rank in range(RANKS)}
        check_errors(tmp_path, start_time, patterns, record_property)
        gone = "the end of all processes"
        wait_until(lambda: not any(map(two.processes, two.names)), gone, 11)
    finally:
        two.set_link("h2", "up")
    assert_nothing_left(two)


@pytest.mark.parametrize(("stopped", "host"), [((2, 3), "h2"), ((0, 1), "h1")])
def test_stopped_host_is_named_by_the_other(two, start, tmp_path, record_property, stopped, host):
    pids = training(start, tmp_path, options=HEARTBEAT)
    start_time = time.monotonic()
    for rank in stopped:
        os.kill(pids[rank], signal.SIGSTOP)
    patterns = {rank: rf"\b{host}\b" for rank in range(RANKS) if rank not in stopped}
    check_errors(tmp_path, start_time, patterns, record_property)
    assert_nothing_left(two)


# --- startup failures ----------------------------------------------------------------------------


def fail_to_start(two: Hosts, start: Start, folder: Path, *settings: str) -> dict[int, str]:
    """Returns the error message of each rank. Asserts that nothing hangs or is left behind."""
    job = start(BARE + START, str(folder), *settings, options=("--grace-period", "0.5"))
    out, err = job.communicate(timeout=DEADLINE_S)
    assert job.returncode == 3, out + err
    found = {
        rank: (folder / f"error.{rank}").read_text().partition(" ")
        for rank in range(RANKS)
        if (folder / f"error.{rank}").exists()
    }
    assert found, out + err
    print({rank: message for rank, (_, _, message) in found.items()})
    for rank, (seconds, _, message) in found.items():
        assert float(seconds) < LIMIT_S, f"rank {rank}: {seconds} s: {message}"
    assert_nothing_left(two)
    return {rank: message for rank, (_, _, message) in found.items()}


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
    assert set(found) == set(range(RANKS))
    for message in found.values():
        assert name in message and value in message


@pytest.mark.parametrize(
    ("name", "value"),
    [("HORA_HEARTBEAT_SECONDS", "soon"), ("HORA_START_TIMEOUT_SECONDS", "later")],
)
def test_invalid_setting_of_one_host_is_named_on_all_ranks(two, start, tmp_path, name, value):
    found = fail_to_start(two, start, tmp_path, "h2", name, value)
    assert set(found) == set(range(RANKS)), found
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
    assert set(found) == set(range(RANKS)), found
    for rank, message in found.items():
        assert name in message, f"rank {rank}: {message}"


@pytest.mark.parametrize(("backend", "plane"), [("mpi", "tls"), ("flat-mpi", "auth")])
def test_data_plane_that_the_backend_lacks_is_rejected(two, start, tmp_path, backend, plane):
    settings = ("*", "HORA_BACKEND", backend, "h2", "HORA_DATA_PLANE", plane)
    found = fail_to_start(two, start, tmp_path, *settings)
    assert set(found) == set(range(RANKS)), found
    library = backend.rpartition("-")[2]
    for rank, message in found.items():
        assert f"HORA_DATA_PLANE={plane}" in message, f"rank {rank}: {message}"
        assert f"is not supported by {library}" in message, f"rank {rank}: {message}"


@pytest.mark.parametrize("backend", ["gloo", "flat-gloo"])
def test_plugin_missing_on_one_host_is_named(two, start, tmp_path, backend):
    settings = ("*", "HORA_BACKEND", backend, "h2", "HORA_PLUGIN_DIRECTORY", "/nowhere")
    found = fail_to_start(two, start, tmp_path, *settings)
    assert set(found) == set(range(RANKS)), found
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
    start_time = time.monotonic()
    argv = ("-H", "h1:1,h2:1", "-x", "HORA_NETWORK_INTERFACES=no/such,0.0.0.0/99", "true")
    code, _, err = two.run("h1", two.horarun(*argv))
    assert code == 126, err
    assert "no/such" in err and "eth0" in err
    assert time.monotonic() - start_time < LIMIT_S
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
    start_time = time.monotonic()
    options = ("-H", "h1:1,h2:1", "--remote-python", str(python))
    code, _, err = two.run("h1", two.horarun(*options, "true"))
    assert code == 126, err
    assert f"h2: hora 99.1.2 is installed there, but {hora.__version__} here" in err
    assert time.monotonic() - start_time < LIMIT_S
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
    )
    program = ("--", sys.executable, "-c", BARE + START, str(tmp_path))
    start_time = time.monotonic()
    jobs = [
        two.start(name, [*argv, f"--node_rank={node}", *program])
        for name, node in (("h1", 0), ("h2", 1), ("h2", 1))
    ]
    results = [job.communicate(timeout=DEADLINE_S) for job in jobs]
    print(time.monotonic() - start_time, results)
    assert [job.returncode for job in jobs] == [3, 3, 3]
    for rank in (0, 1):
        seconds, _, text = (tmp_path / f"error.{rank}").read_text().partition(" ")
        assert re.search(r"rank 1 is claimed by two processes: one at 10\.77\.0\.2:\d+ and", text)
        assert float(seconds) < LIMIT_S
    assert_nothing_left(two)


def secret_file(folder: Path, name: str, digits: str) -> str:
    """Writes a file for --secret-file and returns its path."""
    path = folder / name
    path.write_text(digits * 32 + "\n")
    path.chmod(0o600)
    return str(path)


def run_both(two: Hosts, ours: Sequence[str], theirs: Sequence[str]) -> tuple[float, list[str]]:
    """Runs two ranks on each host, expecting failure. Returns the duration and each stderr."""
    common = ("--nproc-per-node=2", "--nnodes=2", "--master-addr=10.77.0.1", "--grace-period=1")
    start_time = time.monotonic()
    jobs = [
        two.start(f"h{node + 1}", two.horarun(*common, f"--node-rank={node}", *argv))
        for node, argv in enumerate((ours, theirs))
    ]
    stderrs = [job.communicate(timeout=DEADLINE_S)[1] for job in jobs]
    print(time.monotonic() - start_time, stderrs)
    assert all(job.returncode for job in jobs), stderrs
    return time.monotonic() - start_time, stderrs


def test_rank_that_exits_under_another_launcher_is_named(two, tmp_path):
    secret = ("--secret-file", secret_file(tmp_path, "secret", "7b"), "--master-port=29503")
    program = (*secret, "--", sys.executable, "-c", BARE + START, str(tmp_path))
    seconds, _ = run_both(two, program, (*secret, "--", "sh", "-c", "exit 7"))
    for rank in (0, 1):
        _, _, text = (tmp_path / f"error.{rank}").read_text().partition(" ")
        expected = r"rank [23] \(pid \d+ on h2\) exited with code 7 before the rendezvous completed"
        assert re.search(expected, text), text
    assert seconds < LIMIT_S + 4  # START waits 4 s for all ranks' errors
    assert_nothing_left(two)


def test_wrong_key_is_rejected_without_ending_the_job(two, tmp_path):
    """Ranks with the wrong key fail at once. The others keep waiting, and name the rejection."""
    program = ("--", sys.executable, "-c", BARE + START, str(tmp_path))
    files = [secret_file(tmp_path, f"secret{digits}", digits) for digits in ("7b", "7c")]
    options = ("--master-port=29504", "-x", "HORA_START_TIMEOUT_SECONDS=6", "--secret-file")
    _, stderrs = run_both(two, *((*options, file, *program) for file in files))
    for rank in (2, 3):
        seconds, _, text = (tmp_path / f"error.{rank}").read_text().partition(" ")
        assert float(seconds) < LIMIT_S
        assert "must be the same on all hosts (--secret-file)" in text
    warning = r"rejected a connection to 10\.77\.0\.1:29504 from 10\.77\.0\.2:"
    assert re.search(warning, stderrs[0])
    for rank in (0, 1):
        _, _, text = (tmp_path / f"error.{rank}").read_text().partition(" ")
        assert "missing 2-3" in text and "rejected" in text, text
    assert_nothing_left(two)
