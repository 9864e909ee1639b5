"""Options for running the mpirun of Open MPI ("openmpi") and of MPICH ("mpich")."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import hora
import pytest

from support.network.hosts import Hosts

AS_ROOT = {"OMPI_ALLOW_RUN_AS_ROOT": "1", "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1"}


def find_mpirun(family: str) -> str:
    """Returns the path of the family's mpirun, or skips the test."""
    reason = f"mpirun.{family} missing (apt-get install openmpi-bin mpich)"
    return shutil.which(f"mpirun.{family}") or pytest.skip(reason)


def need_plugin(family: str) -> None:
    """Skips the test unless hora has the plugin for the family's library."""
    plugin = {"openmpi": "hora_mpi_ompi.so", "mpich": "hora_mpi_mpich.so"}[family]
    if not Path(hora.__file__).with_name(plugin).exists():
        pytest.skip(f"{plugin} is not built (Debian: lib{family}-dev)")


def path_to(family: str, folder: Path) -> str:
    """Returns a PATH on which ``mpirun`` belongs to ``family``."""
    tools = folder / family
    tools.mkdir(exist_ok=True)
    # Not a symlink, because both MPIs look for their daemons next to the executable.
    (tools / "mpirun").write_text(f'#!/bin/sh\nexec {find_mpirun(family)} "$@"\n')
    (tools / "mpirun").chmod(0o755)
    return f"{tools}{os.pathsep}{os.environ['PATH']}"


def network_options(family: str, hosts: Hosts) -> list[str]:
    """Returns the options that let mpirun reach the hosts with their ssh keys."""
    script = str(hosts.ssh_script())
    if family == "mpich":
        return ["-launcher", "ssh", "-launcher-exec", script, "-iface", "eth0"]
    mca = {
        "plm_rsh_agent": script,
        "plm_rsh_no_tree_spawn": "1",
        "oob_tcp_if_include": "10.77.0.0/24",
        "btl_tcp_if_include": "10.77.0.0/24",
        "mpi_yield_when_idle": "1",  # All hosts share the same cores.
    }
    return [arg for name, value in mca.items() for arg in ("--mca", name, value)]
