"""Helper threads, CPU binding and NUMA placement in whole jobs."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
from support.jobs import launched
from support.jobs.bare import BARE

DEADLINE_S = 120
PAIR = sorted(os.sched_getaffinity(0))[:2]
pytestmark = [pytest.mark.extended, pytest.mark.skipif(len(PAIR) < 2, reason="needs two CPUs")]

HELPERS = Path(__file__).with_name("engine_threads.py").read_text()

SAME_BITS = Path(__file__).with_name("same_bits_program.py")
CHECKSUM = Path(__file__).with_name("gradient_checksum_program.py")

# Helpers work only while the rank waits. The background thread may finish an asynchronous call
# before that, so the calls are blocking.
COUNT_HELPERS = f"""{BARE}{HELPERS}
from hora import _core
hvd.init()
tensor = ones(1 << 18)
for _ in range(20):
    assert _core.run("large", tensor, tensor, _core.Options(_core.ALLREDUCE)) is tensor
print(len(helpers()))
"""

# Prints the NUMA policies of the board's mappings.
POLICIES = f"""{BARE}
import os
from hora import _core
hvd.init()
assert hvd.allreduce_(ones(1 << 18), "large").tolist() == [2.0] * (1 << 18)
lines = [line.split() for line in open("/proc/self/numa_maps") if "memfd:hora" in line]
policies = {{line[1] for line in lines}} - {{"default"}}
print(sorted(os.sched_getaffinity(0)), _core.ranks_sharing_cores(), policies)
"""

# Rank 1 kills itself in its first life, once a spare has imported ``mark``, which starts a thread.
RESTARTED = f"""
import sys
from_spare = "mark" in sys.modules
{BARE}{HELPERS}
import signal
from hora.elastic import run

class State:
    def sync(self): pass
    def restore(self): pass
    def on_reset(self): pass

@run
def train(state):
    if os.environ["RANK"] == "1" and not Path("killed").exists():
        wait_until(lambda: os.environ["HORA_SPARES"] == "0" or Path("imported").exists())
        Path("killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    hvd.allreduce_(ones(1), "x")

train(State())
masks = {{cpu for task in os.listdir("/proc/self/task") for cpu in os.sched_getaffinity(int(task))}}
print(sorted(masks), from_spare)
"""
MARK = """
import threading
threading.Thread(target=threading.Event().wait, daemon=True).start()
open("imported", "w").close()
"""


def run_on_pair(
    script: str | Path, *options: str, wrapper: tuple[str, ...] = (), cwd: Path | None = None
) -> list[str]:
    """Runs a job on ``PAIR`` without OMP_NUM_THREADS. Returns its sorted output lines."""
    program = [str(script)] if isinstance(script, Path) else ["-c", script]
    done = launched.run(
        *options,
        sys.executable,
        *program,
        wrapper=wrapper,
        env={"OMP_NUM_THREADS": None},
        preexec_fn=lambda: os.sched_setaffinity(0, PAIR),
        cwd=cwd,
        timeout_s=DEADLINE_S,
    )
    return sorted(done.stdout.splitlines())


def test_helpers_give_the_same_bits_and_survive_fork_and_shutdown():
    assert run_on_pair(SAME_BITS, "-np", "2") == ["[0] done", "[1] done"]


def test_ranks_with_and_without_helpers_compare_their_gradients():
    assert run_on_pair(CHECKSUM, "-np", "2") == ["[0] done", "[1] done"]


def test_rank_uses_its_own_cores_within_omp_num_threads():
    from hora.probes.cgroup import core_limit

    if (core_limit() or 2) < 2:
        pytest.skip("the cgroup's CPU quota is less than two cores")
    assert run_on_pair(COUNT_HELPERS, "-np", "1") == ["[0] 1"]
    assert run_on_pair(COUNT_HELPERS, "-np", "1", "-x", "OMP_NUM_THREADS=1") == ["[0] 0"]
    assert run_on_pair(COUNT_HELPERS, "-np", "2", "-x", "OMP_NUM_THREADS=2") == ["[0] 0", "[1] 0"]


def test_ranks_and_windows_are_placed_on_a_faked_second_node(tmp_path):
    """The second CPU is on a node that the kernel does not have, so its placement fails."""
    (tmp_path / "online").write_text("0,999\n")
    for node, cpu in zip((0, 999), PAIR, strict=True):
        (tmp_path / f"node{node}").mkdir()
        (tmp_path / f"node{node}" / "cpulist").write_text(f"{cpu}\n")
    mount = f'mount --bind {tmp_path} /sys/devices/system/node && exec "$@"'
    wrapper = ("unshare", "--mount", "sh", "-c", mount, "sh")
    if subprocess.run([*wrapper, "true"], capture_output=True, check=False).returncode:
        pytest.skip("needs a mount namespace and a kernel with NUMA support")
    lines = run_on_pair(POLICIES, "-np", "2", "--bind-to", "numa", wrapper=wrapper)
    assert lines == [f"[0] [{PAIR[0]}] 1 {{'prefer:0'}}", f"[1] [{PAIR[1]}] 1 set()"]


@pytest.mark.parametrize("spares", [0, 1])
def test_restarted_rank_gets_the_cores_of_its_slot(tmp_path, spares):
    (tmp_path / "mark.py").write_text(MARK)
    options = ("-np", "2", "--min-np", "2", "--bind-to", "core", "--spares", str(spares))
    preload = ("--preload", "mark", "-x", f"PYTHONPATH={tmp_path}")
    lines = run_on_pair(RESTARTED, *options, *preload, cwd=tmp_path)
    assert lines == [f"[0] [{PAIR[0]}] False", f"[1] [{PAIR[1]}] {spares == 1}"]
