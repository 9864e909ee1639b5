"""Launcher detection without a launcher and under torchrun, with valid and invalid variables."""

from __future__ import annotations

import importlib.util
import socket
import subprocess
import sys
import time

import pytest
from hora.errors import HoraError, UsageError
from hora.membership import detect as detection
from hora.membership.detect import Session, detect
from support.jobs import launched

TORCHRUN = {
    "RANK": "0", "WORLD_SIZE": "1", "LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "1",
    "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "29500",
}  # fmt: skip


@pytest.fixture(autouse=True)
def new_session(monkeypatch):
    monkeypatch.setattr(detection, "session", Session())


def test_no_launcher_gives_a_single_rank():
    bootstrap = detect({}, timeout=0)
    assert (bootstrap.rank, bootstrap.size, bootstrap.launcher) == (0, 1, "none")
    assert (bootstrap.rendezvous, bootstrap.listen_fd, len(bootstrap.key)) == ("", None, 32)
    assert detect({}, timeout=0) is bootstrap


def test_torchrun_with_one_rank_needs_no_torch():
    bootstrap = detect(TORCHRUN, timeout=0)
    assert (bootstrap.rank, bootstrap.size, bootstrap.launcher) == (0, 1, "torchrun")


@pytest.mark.parametrize(
    ("name", "allowed"),
    [
        ("RANK", "from 0 to 3"),
        ("WORLD_SIZE", "from 1 to"),
        ("LOCAL_RANK", "from 0 to 3"),
        ("LOCAL_WORLD_SIZE", "from 1 to 4"),
        ("MASTER_PORT", "from 1 to 65535"),
    ],
)
@pytest.mark.parametrize("value", ["abc", "-1", "", "99999999999", "1.5"])
def test_invalid_torchrun_variable_is_named(name, allowed, value):
    environ = {**TORCHRUN, "WORLD_SIZE": "4", "LOCAL_WORLD_SIZE": "4", name: value}
    with pytest.raises(UsageError) as caught:
        detect(environ, timeout=0)
    assert f"{name}={value!r} is not a whole number {allowed}" in str(caught.value)


def test_rank_outside_the_world_size_is_rejected():
    environ = {**TORCHRUN, "RANK": "2", "WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "2"}
    with pytest.raises(UsageError, match="RANK='2' is not a whole number from 0 to 1"):
        detect(environ, timeout=0)


@pytest.mark.parametrize("name", ["RANK", "WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT"])
def test_missing_torchrun_variable_is_named(name):
    environ = {**TORCHRUN, "WORLD_SIZE": "2"}
    del environ[name]
    with pytest.raises(UsageError, match=f"{name} not set although"):
        detect(environ, timeout=0)


def test_master_addr_alone_is_not_a_launcher():
    assert detect({"MASTER_ADDR": "a", "MASTER_PORT": "1"}, timeout=0).launcher == "none"


def test_empty_master_addr_is_rejected():
    with pytest.raises(UsageError, match="MASTER_ADDR=''"):
        detect({**TORCHRUN, "WORLD_SIZE": "2", "MASTER_ADDR": ""}, timeout=0)


RANK_SCRIPT = """
import json, os, socket, sys
from hora.membership.detect import detect
found = detect(timeout=60)
assert detect(timeout=0) is found
if "--group" in sys.argv:  # torch.distributed uses the same port
    import torch.distributed as dist
    dist.init_process_group("gloo")
    dist.barrier()
if found.rank == 0:
    listener = socket.socket(fileno=os.dup(found.listen_fd))
    listener.setblocking(True)
    greetings = []
    for _ in range(found.size - 1):
        peer, _ = listener.accept()
        greetings.append(peer.recv(64, socket.MSG_WAITALL).decode())
    assert greetings == [found.key.hex()] * (found.size - 1)
else:
    assert found.listen_fd is None
    with socket.socket(socket.AF_UNIX) as peer:
        peer.connect(chr(0) + found.rendezvous)
        peer.sendall(found.key.hex().encode())
store = os.environ.get("TORCHELASTIC_USE_AGENT_STORE")
print(json.dumps(["met", found.rank, found.launcher, store]))
"""
needs_torch = pytest.mark.skipif(
    importlib.util.find_spec("torch") is None, reason="torch is not installed"
)


@pytest.fixture
def script(tmp_path):
    path = tmp_path / "rank.py"
    path.write_text(RANK_SCRIPT)
    return path


@needs_torch
@pytest.mark.parametrize("agent_store", ["True", pytest.param("False", marks=pytest.mark.extended)])
def test_torchrun_ranks_rendezvous(script, agent_store):
    # Without the agent's store, rank 0 hosts one.
    switch = {"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": str(int(agent_store == "False"))}
    launcher = ("torch.distributed.run", "--standalone", "--nproc-per-node=3")
    done = subprocess.run(
        [sys.executable, "-m", *launcher, script, "--group"],
        env=launched.job_environment(switch),
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    for rank in range(3):
        assert f'["met", {rank}, "torchrun", "{agent_store}"]' in done.stdout


@needs_torch
@pytest.mark.parametrize("option", ["--alone", "--group"])
def test_horarun_ranks_rendezvous(script, option):
    done = launched.run("-np", 3, script, option, timeout_s=100)
    for rank in range(3):
        assert f'["met", {rank}, "horarun", null]' in done.stdout


def test_missing_rank_0_times_out_with_its_address():
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    environ = {**TORCHRUN, "RANK": "1", "WORLD_SIZE": "2", "LOCAL_RANK": "1"}
    environ.update(LOCAL_WORLD_SIZE="2", MASTER_PORT=str(port))
    with pytest.raises(
        HoraError, match=f"rank 1 of 2 could not rendezvous .*127.0.0.1:{port} within 1 s"
    ):
        detect(environ, timeout=1)


def test_refused_connection_to_the_agent_store_fails_early():
    """The agent's store exists before the ranks do. A store in rank 0 may be late."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        environ = {**TORCHRUN, "RANK": "1", "WORLD_SIZE": "2", "LOCAL_RANK": "1"}
        environ.update(LOCAL_WORLD_SIZE="2", MASTER_PORT=str(probe.getsockname()[1]))
        environ["TORCHELASTIC_USE_AGENT_STORE"] = "True"
        start = time.monotonic()
        with pytest.raises(HoraError, match=r"connection refused.*is torchrun running there"):
            detect(environ, timeout=60)
    assert time.monotonic() - start < 50


@pytest.mark.parametrize("environ", [{"WORLD_SIZE": "1"}, {"RANK": "0", "WORLD_SIZE": "1"}])
def test_leftover_variables_give_a_single_rank(environ):
    assert detect(environ, timeout=0).launcher == "none"


def test_world_size_of_one_under_another_launcher_warns(capfd):
    assert detect({"WORLD_SIZE": "1", "SLURM_STEP_NUM_TASKS": "2"}, timeout=0).size == 1
    assert "WORLD_SIZE=1 overrides SLURM_STEP_NUM_TASKS" in capfd.readouterr().err
