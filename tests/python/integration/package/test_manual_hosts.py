"""Runs the manual's multi-host examples over ssh and Open MPI."""

from __future__ import annotations

import os
import shutil
import sys
from pathlib import Path

import pytest
from hora import _core
from support.network import hosts
from support.package import manual
from support.package.manual_commands import check, prepare, shell

DEADLINE_S = 100
pytestmark = [pytest.mark.extended, pytest.mark.cpu_bound]
PROGRAMS = Path(sys.executable).parent
OVER_HOSTS = manual.commands("hosts")
OVER_MPI = manual.commands("mpi")
# Settings that a user would keep in Open MPI's configuration file.
OPEN_MPI = {
    "OMPI_ALLOW_RUN_AS_ROOT": "1", "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1",
    "OMPI_MCA_rmaps_base_oversubscribe": "1", "OMPI_MCA_hwloc_base_binding_policy": "none",
    "OMPI_MCA_btl_tcp_if_include": "eth0", "OMPI_MCA_oob_tcp_if_include": "eth0",
}  # fmt: skip


@pytest.fixture(scope="module")
def host_env(tmp_path_factory):
    """Returns the environment of all hosts: PATH and the rendezvous directory."""
    path = f"{PROGRAMS}{os.pathsep}{os.environ['PATH']}"
    return {"PATH": path, "HORA_RENDEZVOUS_DIR": str(tmp_path_factory.mktemp("jobs"))}


@pytest.fixture(scope="module")
def two_hosts(tmp_path_factory, host_env):
    with hosts.Hosts(2, tmp_path_factory.mktemp("two"), environment=host_env) as running:
        yield running


@pytest.fixture
def run_page(two_hosts, host_env, tmp_path):
    """Runs a page's commands in turn, with an ssh and an mpirun that need no options."""
    (tmp_path / "bin").mkdir()
    shutil.copy(two_hosts.ssh_script(), tmp_path / "bin" / "ssh")
    (tmp_path / "bin" / "mpirun").write_text('#!/bin/sh\nexec mpirun.openmpi "$@"\n')
    (tmp_path / "bin" / "mpirun").chmod(0o755)

    def run_page(page, commands, **variables):
        env = {**prepare(tmp_path, page), **host_env, "HOME": str(tmp_path), **variables}
        env["PATH"] = f"{tmp_path / 'bin'}{os.pathsep}{env['PATH']}"
        jobs = []
        for command in commands:
            host = "h2" if "--node-rank 1" in command else "h1"
            jobs.append(two_hosts.start(host, shell(command, tmp_path), env))
            if "--node-rank 0" in command:  # waits for the next command
                continue
            output = "".join("".join(job.communicate(timeout=DEADLINE_S)) for job in jobs)
            assert {job.returncode for job in jobs} == {0}, f"{command}\n{output}"
            check(command, output)
            jobs.clear()

    return run_page


@pytest.mark.parametrize("page", OVER_HOSTS)
def test_commands(run_page, page):
    run_page(page, OVER_HOSTS[page])


@pytest.mark.parametrize("page", OVER_MPI)
@pytest.mark.allow_stderr("neither authenticates nor encrypts")
def test_mpi_commands(run_page, page):
    if not shutil.which("mpirun.openmpi"):
        pytest.skip("mpirun.openmpi missing (apt-get install openmpi-bin)")
    if not Path(_core.__file__).with_name("hora_mpi_ompi.so").exists():
        pytest.skip("hora_mpi_ompi.so is not built (Debian: libopenmpi-dev)")
    run_page(page, OVER_MPI[page], **OPEN_MPI)
