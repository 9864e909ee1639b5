"""``torch.distributed`` ranks reconfigure their group after one of them dies."""

from __future__ import annotations

import subprocess

import pytest
from fork_server import forked_python

pytest.importorskip("torch")

DEADLINE_S = 300
pytestmark = [pytest.mark.cpu_bound, pytest.mark.torch_version]
_RANKS = """
import os, signal, sys
from datetime import timedelta
from types import SimpleNamespace
import torch
import torch.distributed as dist
from torch._C._distributed_c10d import _verify_params_across_processes

def run(rank, is_new):
    def say(message):
        os.write(1, f"{rank}{' new' * is_new}: {message}\\n".encode())  # one atomic write

    store = dist.FileStore(sys.argv[1], 3)
    pg_options = SimpleNamespace(enable_reconfigure=True)
    dist.init_process_group("hora", store=store, rank=rank, world_size=3, pg_options=pg_options)
    group = dist.group.WORLD

    def form(number, ranks):
        store.set(f"{number}/{rank}", group.get_reconfigure_handle())
        handles = [store.get(f"{number}/{one}").decode() for one in ranks]
        options = SimpleNamespace(uuid=number, handles=handles, timeout=timedelta(seconds=60))
        group.reconfigure(options).wait()
        values = torch.tensor([10.0**rank])
        dist.all_reduce(values)
        _verify_params_across_processes(group, [values], None)  # C++ knows the size as well
        say(f"{dist.get_rank()} of {dist.get_world_size()}, {values.item():g}")
        return options

    def fail():
        try:
            dist.all_reduce(torch.ones(1))
        except RuntimeError as error:
            say(error)

    if not is_new:
        fail()
        form(1, [0, 1, 2])
        if rank == 0:
            os.kill(os.getpid(), signal.SIGKILL)
        fail()
        form(2, [2, 1])
    last = form(3, [0, 1, 2])
    dist.barrier()
    try:
        group.reconfigure(last)
    except ValueError as error:
        say(error)
    dist.destroy_process_group()

ranks = []
for args in ((0, False), (1, False), (2, False), (0, True)):
    ranks.append(os.fork())
    if ranks[-1] == 0:
        run(*args)
        os._exit(0)
print([os.waitstatus_to_exitcode(os.waitpid(rank, 0)[1]) for rank in ranks])
"""


@pytest.mark.smoke
def test_group_reconfigures_without_killed_rank_and_admits_replacement(tmp_path):
    argv = [forked_python(), "-c", _RANKS, str(tmp_path / "store")]
    result = subprocess.run(
        argv, capture_output=True, text=True, timeout=DEADLINE_S, check=False
    )  # fmt: skip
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
