"""Jobs with one horarun on each node, as with torchrun, and their secret file."""

from __future__ import annotations

import contextlib
import json
import os
import socket
import sys
import tempfile

import pytest
from hora._internal.ports import reserve_port
from hora.errors import UsageError
from hora.launch.cli import parse
from hora.launch.options.job_spec import NodeSpec
from hora.membership.secret_file import read_secret

REPORT = """
import json, os, socket
assignment = json.loads(socket.socket(fileno=int(os.environ["HORA_BOOTSTRAP_FD"])).recv(65536))
print("report", json.dumps({"assignment": assignment, "env": dict(os.environ)}))
"""
KEY = "5a" * 32


@pytest.fixture
def secret(tmp_path):
    path = tmp_path / "secret"
    path.write_text(KEY + "\n")
    path.chmod(0o600)
    return path


def nodes(*argv: str):
    return parse(["--nnodes=2", "--master-addr=h1", *argv, "true"])


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return probe.getsockname()[1]


def test_torchrun_flags_are_accepted(secret):
    argv = ["--nproc_per_node=3", "--nnodes=2", "--node_rank=1", "--master_addr=h1"]
    spec = parse([*argv, "--master_port=2950", "--secret-file", str(secret), "true"])
    assert spec.cluster == NodeSpec(1, "h1", 2950, secret)
    assert (spec.size, spec.layout.sizes) == (6, (3, 3))
    spec = nodes("-np", "4", "--node-rank=0", "--secret-file", str(secret))
    assert (spec.layout.sizes, spec.cluster.master_port) == ((2, 2), 29500)
    assert parse(["--nnodes=1", "--nproc-per-node=2", "true"]).cluster is None
    assert parse(["--nnodes=1:1", "--node-rank=0", "--nproc-per-node=2", "true"]).cluster is None
    with pytest.raises(UsageError, match="--node-rank 5 is not below --nnodes 1"):
        parse(["--nnodes=1", "--node-rank=5", "--nproc-per-node=2", "true"])


def fake_smi(tmp_path, monkeypatch, script: str) -> None:
    tool = tmp_path / "bin" / "nvidia-smi"
    tool.parent.mkdir()
    tool.write_text(f"#!/bin/sh\n{script}\n")
    tool.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tool.parent}:{os.environ['PATH']}")


@pytest.mark.parametrize(
    ("visible", "smi", "gpus"),
    [
        (
            None,
            r"printf 'GPU 0: X (UUID: GPU-a)\n  MIG 1g (UUID: MIG-m)\nGPU 1: X (UUID: GPU-b)\n'",
            2,
        ),
        ("0,1,2", "exit 1", 3),
        ("2,-1,0", "exit 1", 1),
        ("", "exit 1", 0),
    ],
    ids=["one slice and one", "listed", "listed and cut off", "hidden"],
)
def test_nproc_per_node_keywords_count_the_devices(tmp_path, monkeypatch, visible, smi, gpus):
    cores = len(os.sched_getaffinity(0))
    fake_smi(tmp_path, monkeypatch, smi)
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    if visible is not None:
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    hosts = ["-H", "one,two"]
    assert parse([*hosts, "--nproc-per-node=cpu", "true"]).layout.sizes == (cores,) * 2
    auto = parse([*hosts, "--nproc_per_node", "auto", "true"])
    assert auto.layout.sizes == (gpus or cores,) * 2
    if gpus:
        found = parse([*hosts, "--nproc-per-node=gpu", "true"])
        assert found.layout.sizes == (gpus, gpus)
        return
    with pytest.raises(UsageError, match="--nproc-per-node gpu: this host has no usable GPU"):
        parse([*hosts, "--nproc-per-node=gpu", "true"])


def test_standalone_is_one_host():
    spec = parse(["--standalone", "--nproc-per-node=2", "true"])
    assert (spec.size, spec.cluster) == (2, None)
    assert parse(["--standalone", "--nnodes=1", "--nproc-per-node=2", "true"]).cluster is None
    for argv in (["--nnodes=2"], ["-H", "a:2"], ["--master-addr=h1"]):
        with pytest.raises(UsageError, match="--standalone is for this host alone"):
            parse(["--standalone", "--nproc-per-node=2", *argv, "true"])
    with pytest.raises(UsageError, match=r"'many' is not a whole number .*, gpu, cpu or auto"):
        parse(["--nproc-per-node=many", "true"])


@pytest.mark.parametrize(
    ("argv", "message"),
    [
        (["--nproc-per-node=2"], "--nnodes 2 needs --node-rank"),
        (["--node-rank=0"], "--nnodes 2 needs --nproc-per-node"),
        (["--node-rank=2", "-np=2"], "--node-rank 2 is not below --nnodes 2"),
        (["--node-rank=0", "-np=3"], "--nnodes 2 needs --nproc-per-node"),
        (["--node-rank=0", "-np=3", "--nproc-per-node=1"], "-np 3 is not 2 nodes × 1 ranks"),
        (["--node-rank=0", "-np=2"], "needs --secret-file (or HORA_SECRET_FILE)"),
        (
            ["--node-rank=0", "-np=2", "-H", "a:2"],
            "--nnodes 2 cannot be combined with --hosts or --hostfile",
        ),
        (["--node-rank=0", "--nnodes=1:2"], "'1:2': the number of nodes is fixed"),
        (["--node-rank=0", "--master-port=0"], "'0' is not a whole number from 1"),
    ],
)
def test_inconsistent_node_options_are_rejected(argv, message, monkeypatch):
    monkeypatch.delenv("HORA_SECRET_FILE", raising=False)
    with pytest.raises(UsageError) as caught:
        nodes(*argv)
    assert message in str(caught.value)


@pytest.mark.parametrize(
    "others", [[], ["--nnodes=1"], ["--master_addr=localhost", "--node_rank=0"]], ids=str
)
def test_master_port_reaches_the_ranks_of_one_host(launch, others):
    with reserve_port() as reserved:
        port = reserved.getsockname()[1]
        options = "--nproc_per_node=2", f"--master_port={port}", *others
        code, lines, err = launch(*options, "printenv", "MASTER_PORT")
    assert (code, sorted(lines)) == (0, [f"[0] {port}", f"[1] {port}"]), err


def test_master_port_that_is_in_use_is_reported(launch):
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        code, _, err = launch("-np=1", f"--master-port={port}", "true")
    assert code == 126
    assert f"--master-port: cannot reserve port {port}: Address already in use. Omit" in err


def test_master_port_is_rejected_with_a_list_of_hosts():
    with pytest.raises(UsageError, match="--master-port 2950 has no effect with a list of hosts"):
        parse(["--host-discovery-script=echo localhost", "-np=1", "--master-port=2950", "true"])


def test_node_rank_requires_nnodes():
    with pytest.raises(UsageError, match="--node-rank 1 needs --nnodes"):
        parse(["-np", "2", "--node-rank", "1", "true"])


def test_secret_file_comes_from_flag_environment_or_config(secret, tmp_path, monkeypatch):
    config = tmp_path / "config.yaml"
    config.write_text("secret-file: /from/file\nnode-rank: 0\nnproc-per-node: 1\n")
    argv = ("--config-file", str(config))
    monkeypatch.delenv("HORA_SECRET_FILE", raising=False)
    assert str(nodes(*argv).cluster.secret_file) == "/from/file"
    monkeypatch.setenv("HORA_SECRET_FILE", "/from/environment")
    assert str(nodes(*argv).cluster.secret_file) == "/from/environment"
    assert nodes(*argv, "--secret-file", str(secret)).cluster.secret_file == secret


def test_two_launchers_make_one_job(start, secret):
    common = ("--nproc-per-node=2", "--nnodes=2", "--master-addr=127.0.0.1")
    env = {"HORA_SECRET_FILE": str(secret), "HORA_NETWORK_INTERFACES": "lo"}
    port = free_port()
    argv = (*common, f"--master-port={port}", "--horovod")
    report = ("--", sys.executable, "-c", REPORT)
    jobs = [start(*argv, f"--node-rank={node}", *report, env=env) for node in (1, 0)]
    ends = [job.end() for job in jobs]
    assert [code for code, _ in ends] == [0, 0], ends
    assert f"the store listens on 127.0.0.1:{port}" in ends[1][1]
    lines = [line for job in jobs for line in job.lines]
    reports = sorted(lines, key=lambda line: line.split("]")[0])
    assert [line[:4] for line in reports] == ["[0] ", "[1] ", "[2] ", "[3] "]
    for rank, line in enumerate(reports):
        fields = json.loads(line.split("report ", 1)[1])
        assignment = fields["assignment"]
        env = fields["env"]
        assert (assignment["rank"], assignment["size"], assignment["key"]) == (rank, 4, KEY)
        assert (assignment["cross_rank"], assignment["local_rank"]) == (rank // 2, rank % 2)
        assert (assignment["store"], assignment["interfaces"]) == (f"127.0.0.1:{port}", ["lo"])
        assert (env["RANK"], env["GROUP_RANK"]) == (str(rank), str(rank // 2))
        assert (env["MASTER_ADDR"], env["MASTER_PORT"]) == ("127.0.0.1", str(port + 1))
        assert env["HOROVOD_CROSS_SIZE"] == "2"
    job_ids = {json.loads(line.split("report ", 1)[1])["assignment"]["job_id"] for line in reports}
    assert len(job_ids) == 1
    seeds = {json.loads(line.split("report ", 1)[1])["env"]["PYTHONHASHSEED"] for line in reports}
    assert seeds == {os.getenv("PYTHONHASHSEED") or "0"}


def test_master_port_in_use_is_reported(launch, secret):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        argv = ("--nnodes=2", "--node-rank=0", "--nproc-per-node=1", "--master-addr=127.0.0.1")
        options = (f"--master-port={port}", "--secret-file", str(secret))
        code, out, err = launch(*argv, *options, "true")
    assert (code, out) == (126, [])
    assert f"127.0.0.1:{port}" in err and "Traceback" not in err


@pytest.mark.parametrize("mode", [0o640, 0o604, 0o660, 0o666])
def test_secret_file_accessible_to_others_is_rejected(secret, mode):
    secret.chmod(mode)
    with pytest.raises(
        UsageError, match=rf"has mode 0{mode:o}: other users can access it \(chmod 600"
    ):
        read_secret(secret)


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root to change the user")
@pytest.mark.parametrize(
    ("owner", "group", "mode", "error"),
    [
        (0, 61001, 0o440, ""),
        (0, 61002, 0o440, ""),  # fsGroup is a supplementary group
        (0, 61003, 0o440, "Permission denied; for a Kubernetes Secret, set the pod's fsGroup"),
        (0, 61002, 0o644, "for a Kubernetes Secret, set defaultMode: 0400"),
        (0, 61002, 0o460, "has mode 0460"),
        (61005, 61002, 0o440, "has mode 0440"),
    ],
)
def test_root_may_grant_the_secret_to_a_group(owner, group, mode, error):
    with tempfile.NamedTemporaryFile("w", buffering=1) as file:
        file.write(f"{KEY}\n")
        expected = read_secret(file.name)
        os.chown(file.name, owner, group)
        os.chmod(file.name, mode)
        groups = os.getgroups()
        own_group = os.getegid()
        os.setgroups([61002])
        os.setegid(61001)
        os.seteuid(61001)
        try:
            with pytest.raises(UsageError, match=error) if error else contextlib.nullcontext():
                assert read_secret(file.name) == expected
        finally:
            os.seteuid(0)
            os.setegid(own_group)
            os.setgroups(groups)


@pytest.mark.parametrize("content", ["", "abc", KEY[:-2], KEY + "00", "zz" * 32, "\udcff" * 64])
def test_malformed_secret_is_rejected(secret, content):
    secret.write_bytes(content.encode(errors="surrogateescape"))
    with pytest.raises(UsageError, match="is not 64 hexadecimal digits; make one") as caught:
        read_secret(secret)
    assert len(content) < 9 or content not in str(caught.value)


def test_secret_must_be_a_regular_file(tmp_path):
    os.mkfifo(tmp_path / "pipe", 0o600)
    for path, message in ((tmp_path / "pipe", "is not a file"), (tmp_path / "no", "No such file")):
        with pytest.raises(UsageError, match=message):
            read_secret(path)


def test_job_id_does_not_reveal_the_key(secret):
    found = read_secret(secret)
    assert found.key == KEY
    assert len(found.job_id) == 16 and found.job_id not in KEY
    assert KEY not in repr(found)
