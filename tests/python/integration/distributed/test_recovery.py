"""``torch.distributed`` ranks reconfigure their group after one of them dies."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest
from support.jobs.fork_server import forked_python

pytest.importorskip("torch")

DEADLINE_S = 300
pytestmark = [pytest.mark.extended, pytest.mark.cpu_bound, pytest.mark.torch_version]
_RANKS = str(Path(__file__).with_name("reconfigure_program.py"))


@pytest.mark.basic
def test_group_reconfigures_without_killed_rank_and_admits_replacement(tmp_path):
    argv = [forked_python(), _RANKS, str(tmp_path / "store")]
    result = subprocess.run(argv, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    *lines, codes = result.stdout.splitlines()
    assert codes == "[-9, 0, 0, 0]", result.stdout + result.stderr

    def output_of(process):
        return [
            line.removeprefix(f"{process}: ") for line in lines if line.startswith(f"{process}: ")
        ]

    reused_uuid = "reconfigure: uuid 3 was already used; pass a new one"
    for rank, new_rank in ((1, 1), (2, 0)):
        not_formed, first, death, *later = output_of(rank)
        assert "the group has not formed yet" in not_formed
        assert first == f"{rank} of 3, 111"
        assert "rank 0 (pid " in death and "died" in death
        assert later == [f"{new_rank} of 2, 110", f"{rank} of 3, 111", reused_uuid]
    assert output_of("0 new") == ["0 of 3, 111", reused_uuid]
