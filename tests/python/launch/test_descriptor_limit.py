"""Launchers and ranks raise their soft limit on file descriptors if a job needs more."""

from __future__ import annotations

import resource
import socket
import subprocess
import sys

import pytest
from hora._internal.descriptor_limit import raise_descriptor_limit
from support.jobs.launched import DEADLINE_S, environment

HARD = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
pytestmark = pytest.mark.skipif(0 <= HARD < 4096, reason="the hard limit is too low")

# Leaves the process only a few descriptors, as a job with hundreds of peers would.
_LOW_LIMIT = """
import os, resource
hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
resource.setrlimit(resource.RLIMIT_NOFILE, (len(os.listdir("/proc/self/fd")) + 3, hard))
"""
_RANK = f"import hora.runtime\n{_LOW_LIMIT}\nhora.runtime.init()\nprint('joined')"


@pytest.mark.parametrize(
    ("limits", "ranks", "expected"),
    [
        ((4096, 1 << 30), 8, []),
        ((1024, 1 << 30), 128, [65536]),
        ((1024, resource.RLIM_INFINITY), 128, [65536]),
        ((1024, 4096), 128, [4096]),
        ((1024, 1 << 30), None, [65536]),
        ((1 << 20, 1 << 20), None, []),
    ],
)
def test_limit_rises_only_if_needed_and_within_the_hard_limit(monkeypatch, limits, ranks, expected):
    calls = []
    monkeypatch.setattr(resource, "getrlimit", lambda _: limits)
    monkeypatch.setattr(resource, "setrlimit", lambda _, new: calls.append(new))
    raise_descriptor_limit(ranks)
    assert calls == [(soft, limits[1]) for soft in expected]


@pytest.mark.usefixtures("ssh")
def test_launcher_of_several_hosts_raises_its_limit():
    program = f"from hora.launch.cli import main\n{_LOW_LIMIT}\nraise SystemExit(main())"
    done = subprocess.run(
        [sys.executable, "-c", program, "-H", "one:1,two:1", "true"],
        env=environment(),
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )
    assert done.returncode == 0, done.stderr


def test_rank_of_horarun_raises_its_limit(launch):
    code, out, err = launch("-np", "2", "--backend", "flat-tcp", "--", sys.executable, "-c", _RANK)
    assert (code, sorted(out)) == (0, ["[0] joined", "[1] joined"]), err


@pytest.mark.torch_version
@pytest.mark.parametrize(
    "join", ["hora.runtime.init()", "dist.init_process_group('hora', store=store, **position)"]
)
def test_rank_of_another_launcher_raises_its_limit(join, tmp_path):
    pytest.importorskip("torch")
    program = f"""
import os, hora.runtime, hora.torch.distributed, torch.distributed as dist
position = dict(rank=int(os.environ["RANK"]), world_size=2)
store = dist.FileStore({str(tmp_path / "store")!r}, 2)
{_LOW_LIMIT}
{join}
"""
    with socket.socket() as reserved:
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reserved.bind(("127.0.0.1", 0))
        job = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(reserved.getsockname()[1])}
        ranks = [
            subprocess.Popen(
                [sys.executable, "-c", program],
                env=environment(RANK=rank, WORLD_SIZE="2", HORA_BACKEND="flat-tcp", **job),
            )
            for rank in "01"
        ]
        try:
            assert [rank.wait(3 * DEADLINE_S) for rank in ranks] == [0, 0]
        finally:
            for rank in ranks:
                rank.kill()
