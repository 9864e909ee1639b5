"""Ranks that torchrun starts, on this host and on two."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest
from support.jobs.bare import BARE
from support.launchers.ranks import check_ranks, rank_words
from support.launchers.torchruns import DEADLINE_S, TORCHRUN, run_on
from support.network.hosts import Hosts

pytestmark = pytest.mark.extended

pytest.importorskip("torch")


_GROUP = f"""
import os
{BARE}
group, rank = divmod(int(os.environ["RANK"]), 2)
for name in ("RANK", "LOCAL_RANK"):
    os.environ[name] = str(rank)
for name in ("WORLD_SIZE", "LOCAL_WORLD_SIZE"):
    os.environ[name] = "2"
os.environ["MASTER_PORT"] = os.environ["PORTS"].split()[group]
os.environ["TORCHELASTIC_USE_AGENT_STORE"] = "False"
hvd.init()
os.write(1, f"group {{group}}: {{hvd.rank()}} of {{hvd.size()}}\\n".encode())  # Atomic.
"""


def test_ranks_can_split_into_separate_jobs(two):
    argv = [*TORCHRUN, "--standalone", "--nproc-per-node", "4", sys.executable, "-c", _GROUP]
    env = {"OMP_NUM_THREADS": "1", "PORTS": "29502 29503"}  # Free in the private network.
    code, out, err = two.run("h1", argv, DEADLINE_S, env)
    assert code == 0, err
    expected = [f"group {group}: {rank} of 2" for group in range(2) for rank in range(2)]
    assert sorted(out.splitlines()) == expected


_TWICE = """
import sys, uuid
from torch.distributed.launcher.api import LaunchConfig, elastic_launch
for local_rank in ("soon", ""):
    job = {"run_id": uuid.uuid4().hex, "rdzv_backend": "c10d", "rdzv_endpoint": "localhost:0"}
    job = LaunchConfig(1, 1, 2, max_restarts=0, **job)
    try:
        elastic_launch(job, sys.executable)("-c", sys.argv[1], local_rank)
    except Exception as error:
        print(type(error).__name__)
"""
_OF_TWO = f"""
import os, sys
{BARE}
os.environ["LOCAL_RANK"] = sys.argv[1] or os.environ["LOCAL_RANK"]
hvd.init()
os.write(1, f"{{hvd.rank()}} of {{hvd.size()}}\\n".encode())  # Atomic.
"""


@pytest.mark.allow_stderr("LOCAL_RANK='soon'")
def test_second_elastic_launch_is_independent_of_the_first():
    """The second job must not see the first job's init error."""
    argv = [sys.executable, "-c", _TWICE, _OF_TWO]
    done = subprocess.run(
        argv,
        env={**os.environ, "OMP_NUM_THREADS": "1"},
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )
    out = sorted(done.stdout.splitlines())
    assert out == ["0 of 2", "1 of 2", "ChildFailedError"], done.stderr


def test_rendezvous_without_name_resolution(tmp_path):
    """As in Kubernetes, only the first host's address is known."""
    (tmp_path / "results").mkdir()
    with Hosts(2, tmp_path, names_resolve=False) as pods:
        run_on(pods, rank_words(tmp_path / "results"), {"OMP_NUM_THREADS": "1"})
    check_ranks(tmp_path / "results", [2, 2], "torchrun")


def test_two_torchruns_use_a_secret_file(two, tmp_path):
    file = tmp_path / "secret"
    file.touch(0o600)
    file.write_text(os.urandom(32).hex())
    run_on(two, rank_words(tmp_path), {"OMP_NUM_THREADS": "1", "HORA_SECRET_FILE": str(file)})
    check_ranks(tmp_path, [2, 2], "torchrun")
