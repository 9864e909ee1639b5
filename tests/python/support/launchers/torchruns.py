"""Commands for running torchrun on one host and on two."""

from __future__ import annotations

import sys

from support.network.hosts import Hosts

DEADLINE_S = 300
TORCHRUN = (sys.executable, "-m", "torch.distributed.run", "--no-python")


def run_on(two: Hosts, program: list[str], env: dict[str, str]) -> None:
    """Runs torchrun with two ranks on each of two hosts and asserts that both succeed."""
    common = (*TORCHRUN, "--nnodes", "2", "--nproc-per-node", "2", "--master-port", "29500")
    common = (*common, "--master-addr", two.address("h1"), "--node-rank")
    second = two.start("h2", [*common, "1", *program], env)
    try:
        code, out, err = two.run("h1", [*common, "0", *program], DEADLINE_S, env)
        _, second_err = second.communicate(timeout=DEADLINE_S)
    finally:
        second.kill()
    assert (code, second.returncode) == (0, 0), out + err + second_err
