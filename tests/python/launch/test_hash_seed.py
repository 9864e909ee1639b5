"""All ranks of a job have one PYTHONHASHSEED. test_exec.py and test_nodes.py cover other cases."""

from __future__ import annotations

import os
import signal
import subprocess
import sys

import hora
import pytest
from hora.launch.cli import parse_command_line
from support.jobs.bare import BARE
from support.jobs.launched import PACKAGE_ROOT
from support.jobs.waiting import wait_until

PRINT_HASH = ("--", sys.executable, "-c", "print('hash', hash('label'))")
PLACES = pytest.mark.parametrize(
    "place", [("-np", "3"), ("-H", "localhost:1,h1:1,h2:1")], ids=["one host", "three hosts"]
)


@pytest.fixture(autouse=True)
def without_seed(monkeypatch):
    monkeypatch.delenv("PYTHONHASHSEED", raising=False)


def hash_with_seed(seed: str) -> str:
    env = os.environ | {"PYTHONHASHSEED": seed}
    return subprocess.check_output(PRINT_HASH[1:], env=env, text=True).split()[1]


@PLACES
def test_all_ranks_of_all_jobs_have_the_seed_0(ssh, start, place):
    jobs = [start(*place, *PRINT_HASH, env=env) for env in ({}, {"PYTHONHASHSEED": ""})]
    assert [job.wait_for(3, "hash ") for job in jobs] == [[hash_with_seed("0")] * 3] * 2


@PLACES
@pytest.mark.parametrize(
    ("options", "inherited"),
    [((), "7"), (("-x", "PYTHONHASHSEED=7"), "1")],
    ids=["inherited", "-x"],
)
def test_seed_of_the_user_reaches_all_ranks(ssh, start, place, options, inherited):
    job = start(*place, *options, *PRINT_HASH, env={"PYTHONHASHSEED": inherited})
    assert job.wait_for(3, "hash ") == [hash_with_seed("7")] * 3


def test_ranks_of_a_function_share_a_seed():
    assert hora.run(hash, ["label"], num_proc=2) == [int(hash_with_seed("0"))] * 2


@pytest.mark.extended
@pytest.mark.parametrize(
    ("options", "starts"),
    [(("-H", "h1:1,h2:1", "--max-restarts=1"), 4), (("-np=2", "--min-np=2"), 3)],
    ids=["restart", "elastic"],
)
def test_spare_keeps_the_seed(ssh, start, tmp_path, options, starts):
    (tmp_path / "marker.py").write_text(
        f"import os, pathlib; pathlib.Path({str(tmp_path)!r}, f'spare.{{os.getpid()}}').touch()"
    )
    code = f"""{BARE}
import os, signal
from hora.membership.detect import is_elastic, session
print("hash", hash("label"))
hvd.init()
if is_elastic():
    session.report_preload_modules()  # as hvd.elastic.run does
print("pid", os.getpid())
signal.pause()
"""
    env = {"PYTHONPATH": f"{PACKAGE_ROOT}{os.pathsep}{tmp_path}"}
    job = start(*options, "--preload=marker", "--", sys.executable, "-c", code, env=env)
    pids = job.rank_pids(2)
    wait_until(lambda: len(list(tmp_path.glob("spare.*"))) >= starts - 2, "the spares")
    os.kill(pids[1], signal.SIGKILL)
    assert len(set(job.wait_for(starts, "hash "))) == 1


@pytest.mark.extended
def test_discovered_host_gets_the_seed(ssh, start, tmp_path):
    script = tmp_path / "discover.sh"
    script.write_text(f"#!/bin/sh\necho h1:1\n[ ! -e {tmp_path}/grown ] || echo h2:1\n")
    script.chmod(0o755)
    code = f"{BARE}\nimport signal; hvd.init(); signal.pause()"
    options = ("-np=1", "--max-np=2", "--host-discovery-script", str(script))
    job = start(*options, *PRINT_HASH[:-1], f"{PRINT_HASH[-1]}\n{code}")
    job.wait_for(1, "hash ")
    (tmp_path / "grown").touch()
    assert len(set(job.wait_for(2, "hash "))) == 1


@pytest.mark.parametrize(("flag", "program"), [("--mpi", "mpirun"), ("--slurm", "srun")])
def test_external_launcher_gets_a_seed(tmp_path, monkeypatch, flag, program):
    (tmp_path / program).write_text("#!/bin/sh\necho Open MPI\n")
    (tmp_path / program).chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}{os.pathsep}{os.environ['PATH']}")
    if flag == "--slurm":
        monkeypatch.setenv("SLURM_JOB_ID", "1")

    def seed() -> str:
        command = parse_command_line([flag, "-np", "2", *PRINT_HASH], "horarun")
        assert flag == "--slurm" or "-x PYTHONHASHSEED" in " ".join(command.argv)
        return command.environment["PYTHONHASHSEED"]

    assert seed() == "0"
    monkeypatch.setenv("PYTHONHASHSEED", "7")
    assert seed() == "7"
