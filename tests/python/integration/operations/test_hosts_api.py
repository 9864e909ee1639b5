"""Runs the parallel tests that depend on the size or the backend with ranks on two hosts."""

from __future__ import annotations

from pathlib import Path

import pytest
from support.jobs.fork_server import forked_python
from support.network.hosts import Hosts

pytest.importorskip("torch")

DEADLINE_S = 300  # the tests use every core
pytestmark = [pytest.mark.extended, pytest.mark.cpu_bound]
PARALLEL = Path(__file__).parents[2] / "parallel"
LAYERED_TESTS = (
    "operations/test_process_sets.py",
    "optimizer/test_optimizer.py",
    "optimizer/test_gradients.py::test_accumulation_matches_one_process",
    "algorithms/test_adasum.py",
    "algorithms/test_sharded_update.py",
)


@pytest.mark.timeout(330)
def test_the_whole_api_over_hosts(tmp_path):
    files = [str(PARALLEL / name) for name in LAYERED_TESTS]
    with Hosts(2, tmp_path) as network:
        argv = ("-H", "h1:2,h2:2", "-x", "OMP_NUM_THREADS=1", "--output-dir", str(tmp_path / "out"))
        # 16-bit sums differ, because each host's sum is rounded before the hosts are combined.
        program = (
            forked_python(),
            "-m",
            "pytest",
            "-q",
            "-p",
            "no:cacheprovider",
            "-m",
            "(depends_on_size or depends_on_backend) and not once",
            "-k",
            "not 16_bit_sums",
            *files,
        )
        code, out, err = network.run("h1", network.horarun(*argv, "--", *program), DEADLINE_S)
    assert code == 0, out[-4000:] + err[-4000:]
