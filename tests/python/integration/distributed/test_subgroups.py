"""Subgroups that share the job of the default group: their cost, and how failures reach them."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest
from support.jobs.fork_server import forked_python

pytest.importorskip("torch")

DEADLINE_S = 200
pytestmark = [pytest.mark.extended, pytest.mark.cpu_bound, pytest.mark.torch_version]
_PROGRAM = Path(__file__).with_name("subgroup_program.py").read_text()


def run(tmp_path: Path, main: str, exit_codes: list[int], backend: str = "hora") -> None:
    """Runs the function ``main(rank, store)`` on each rank and checks the exit codes."""
    script = tmp_path / "script.py"
    script.write_text(f"{_PROGRAM}{main}\nrun_ranks(main, {len(exit_codes)}, {backend!r})\n")
    done = subprocess.run(
        [forked_python(), str(script)],
        env=os.environ | {"OMP_NUM_THREADS": "1", "HORA_REPLACE_GLOO": str(int(backend == "gloo"))},
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )
    assert done.stdout.strip() == str(exit_codes), done.stderr


@pytest.mark.parametrize("backend", ["hora", "gloo"])
def test_unused_groups_cost_no_thread_descriptor_or_store_key_and_little_memory(
    tmp_path, monkeypatch, backend
):
    monkeypatch.setenv("HORA_SUMMARY", "0")  # its thread opens sockets
    main = """
def resident_kb():
    return int(open("/proc/self/statm").read().split()[1]) * os.sysconf("SC_PAGESIZE") // 1024

def main(rank, store):
    groups = [dist.new_group()]  # maps the directory of regions
    total()
    before, memory = (count("task"), count("fd"), store.num_keys()), resident_kb()
    for _ in range(50):
        groups += [dist.new_group(), dist.new_group(use_local_synchronization=True)]
        groups += [dist.split_group(split_ranks=[[0, 1], [2]]), dist.new_group([0, 1, 2])]
    total()
    assert (count("task"), count("fd"), store.num_keys()) == before
    assert resident_kb() - memory < 200 * 100
    total()  # the first use by any rank starts a thread on all ranks
    assert [total(group) for group in groups[-4:]] == [3, 3, 1 if rank == 2 else 2, 3]
"""
    run(tmp_path, main, [0, 0, 0], backend)


def test_groups_with_a_reused_name_are_distinct(tmp_path):
    main = """
def main(rank, store):
    names = set()
    count = dist.distributed_c10d._world.group_count
    for _ in range(20):
        dist.distributed_c10d._world.group_count = count  # newer releases derive the name from it
        group = dist.new_group(use_local_synchronization=True)
        names.add(group.group_name)
        assert total(group) == 2
        dist.destroy_process_group(group)
    assert len(names) == 1
"""
    run(tmp_path, main, [0, 0])


def test_groups_outlive_the_abort_of_the_default_group_and_the_timeout_of_another(tmp_path):
    main = """
def main(rank, store):
    earlier, brief = dist.new_group(), dist.new_group(timeout=datetime.timedelta(seconds=0.5))
    if rank == 1:  # rank 0 coordinates the group, but has not used it
        error = error_of(brief)
        assert error.startswith("StallError") and "rank 0" in error, error
    assert total() == 2
    assert error_of(brief).startswith("StallError")
    dist.destroy_process_group(brief)
    assert total(earlier) == 2
    dist.destroy_process_group(earlier)
    if rank == 0:
        dist.group.WORLD.abort()
    else:
        assert "rank 0 has aborted" in error_of(None)
    assert total(dist.new_group()) == 2
"""
    run(tmp_path, main, [0, 0])


@pytest.mark.parametrize(
    ("end_of_rank_0", "exit_code"), [("return", 0), ("os.kill(os.getpid(), signal.SIGKILL)", -9)]
)
def test_death_aborts_only_the_groups_of_the_dead_rank(tmp_path, end_of_rank_0, exit_code):
    main = f"""
import signal

def main(rank, store):
    survivors, others, left = (dist.new_group(ranks) for ranks in ([1, 2], [1, 2, 3], [2, 3]))
    total()
    store.add("ready", 1) == 4 and store.set("go", "")
    if rank == 0:
        store.wait(["go"])
        {end_of_rank_0}
    assert "rank 0" in error_of(None)
    assert total(others) == 3
    store.add("done", 1) == 3 and store.set("die", "")
    if rank == 3:
        dist.destroy_process_group(left)
        store.wait(["die"])
        os.kill(os.getpid(), signal.SIGKILL)
    error = error_of(others)
    assert error.startswith("PeerFailedError") and "rank 3 (pid " in error, error
    assert total(survivors) == 2
    if rank == 2:
        assert error_of(left).startswith("ShutDownError")
"""
    run(tmp_path, main, [exit_code, 0, 0, -9])


def test_member_that_exits_without_creating_the_group_is_reported(tmp_path):
    main = """
def main(rank, store):
    if rank == 1:
        error = error_of(dist.new_group())
        assert "rank 0 has shut down without creating this group" in error, error
"""
    run(tmp_path, main, [0, 0])
