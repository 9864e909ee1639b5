"""``hora.run`` with a host that shares no folder with the caller's."""

from __future__ import annotations

import os
import shutil
import sys

import pytest
from support.network.hosts import Hosts

pytestmark = pytest.mark.extended

PROGRAM = """
import os
import hora

def add_up(first):
    import numpy
    hora.init()
    total = hora.allreduce(numpy.full(1, first + hora.rank()), op=hora.Sum)
    return os.uname().nodename, total.tolist()

print(hora.run(add_up, [10], hosts="h1:1,h2:1"))
"""
# Gives the caller a private TMPDIR that no other host can see.
PRIVATE_TMPDIR = (
    "unshare",
    "--mount",
    "sh",
    "-c",
    'mount -t tmpfs none "$TMPDIR" && exec "$@"',
    "sh",
)


def test_function_and_results_are_transferred(tmp_path):
    for name in ("own", "bin"):
        (tmp_path / name).mkdir()
    (tmp_path / "program.py").write_text(PROGRAM)
    own = str(tmp_path / "own")
    env = {
        "TMPDIR": own,
        "HORA_RENDEZVOUS_DIR": f"{own}/jobs",
        "PATH": f"{tmp_path / 'bin'}{os.pathsep}{os.environ['PATH']}",
    }
    with Hosts(2, tmp_path) as network:
        shutil.copy(network.ssh_script(), tmp_path / "bin" / "ssh")
        argv = [*PRIVATE_TMPDIR, sys.executable, str(tmp_path / "program.py")]
        code, out, err = network.run("h1", argv, env=env)
    assert (code, out) == (0, "[('h1', [21]), ('h2', [21])]\n"), err
