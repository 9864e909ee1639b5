"""Jobs over link-local IPv6 addresses (fe80::...%eth0)."""

from __future__ import annotations

import re
import sys

import pytest
from support.jobs.bare import BARE

pytestmark = pytest.mark.extended

DEADLINE_S = 60.0
_SUM = (
    BARE
    + """
hvd.init()
print("sum", hvd.allreduce_(hvd.full(1000, hvd.rank() + 1.0), name="x", op=hvd.Sum).tolist()[0])
"""
)


def test_link_local_addresses_work_with_one_launcher_per_host(two, tmp_path):
    secret = tmp_path / "secret"
    secret.touch(0o600)
    secret.write_text("7b" * 32)
    common = ("--nproc-per-node=2", "--nnodes=2", "--secret-file", str(secret))
    common = (*common, "--master-addr", two.link_local("h1"))
    argv = [
        two.horarun(*common, f"--node-rank={node}", "--", sys.executable, "-c", _SUM)
        for node in range(2)
    ]
    second = two.start("h2", argv[1])
    try:
        code, out, err = two.run("h1", argv[0], DEADLINE_S)
        second_out, second_err = second.communicate(timeout=DEADLINE_S)
    finally:
        second.kill()
    assert (code, second.returncode) == (0, 0), err + second_err
    assert re.search(r"the store listens on \[fe80::\S+%eth0\]:29500", err), err
    assert (out + second_out).count("sum 10.0") == 4


def test_link_local_addresses_are_rejected_with_ssh(two):
    argv = ("-H", "h1:1,h2:1", "--network-interfaces", "fe80::/10")
    code, _, err = two.run("h1", two.horarun(*argv, "true"), DEADLINE_S)
    assert code == 126, err
    assert re.search(r"the route to h2 is link-local \(fe80::\S+%eth0\)", err), err
