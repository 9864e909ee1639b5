"""Ranks that torchrun starts again, and starts that fail."""

from __future__ import annotations

import sys

import pytest
from bare import BARE
from torchruns import DEADLINE_S, TORCHRUN, run_on

pytest.importorskip("torch")
pytest.importorskip("hora._core")


_RESTARTED = f"""{BARE}
import os, signal
me = os.environ["RANK"]
has_begun = os.path.join(sys.argv[1], me)
hvd.init()
total = hvd.allreduce_(hvd.ones(1), name="total").tolist()
os.write(1, f"{{hvd.rank()}} of {{hvd.size()}}: {{total[0]:g}}\\n".encode())  # at once
if not os.path.exists(has_begun):
    open(has_begun, "w").close()
    if me == "1":
        os._exit(1)
    signal.pause()  # at work, until torchrun ends it
"""


def test_ranks_that_torchrun_starts_anew_on_all_hosts(two, tmp_path):
    """Only the host of the failure counts a restart, and the first group's store is still there."""
    words = (
        *TORCHRUN, "--nnodes", "2", "--nproc-per-node", "1", "--max-restarts", "1",
        "--rdzv-backend", "c10d", "--rdzv-id", "job", "--monitor-interval", "0.1",
        "--rdzv-endpoint", f"{two.address('h1')}:29505",
        sys.executable, "-c", _RESTARTED, str(tmp_path),
    )  # fmt: skip
    jobs = [two.start(host, words, {"OMP_NUM_THREADS": "1"}) for host in ("h1", "h2")]
    try:
        said = [job.communicate(timeout=DEADLINE_S) for job in jobs]
    finally:
        for job in jobs:
            job.kill()
    assert [job.returncode for job in jobs] == [0, 0], said
    lines = sorted(line for out, _ in said for line in out.splitlines())
    assert lines == sorted([f"{rank} of 2: 2" for rank in range(2)] * 2)


_GROWS = f"""{BARE}
import os, signal
for _ in range(2):
    hvd.shutdown()
    hvd.init()
    total = hvd.allreduce_(hvd.ones(1), name="total").tolist()
os.write(1, f"{{hvd.rank()}} of {{hvd.size()}}: {{total[0]:g}}\\n".encode())
if hvd.size() == 2:
    signal.pause()  # at work, until torchrun ends it
"""


def test_torchrun_starts_anew_with_another_number_of_ranks(two):
    def start(host, ranks):
        words = (
            *TORCHRUN, "--nnodes", "1:2", "--nproc-per-node", ranks, "--monitor-interval", "0.1",
            "--rdzv-backend", "c10d", "--rdzv-id", "job", "--rdzv-conf", "last_call_timeout=1",
            "--rdzv-endpoint", f"{two.address('h1')}:29507", sys.executable, "-c", _GROWS,
        )  # fmt: skip
        # Or torchrun never tells a node that comes later where the ranks' store is.
        return two.start(host, words, {"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"})

    jobs = [start("h1", "2")]
    try:
        assert {jobs[0].stdout.readline() for _ in range(2)} == {"0 of 2: 2\n", "1 of 2: 2\n"}
        jobs.append(start("h2", "1"))
        said = [jobs[0].communicate(timeout=DEADLINE_S)]
        assert jobs[0].returncode == 0, said[0][1]
        said.append(jobs[1].communicate(timeout=DEADLINE_S))
    finally:
        for job in jobs:
            job.kill()
    assert jobs[1].returncode == 0, said[1][1]
    lines = {line for out, _ in said for line in out.splitlines() if "of 3" in line}
    assert lines == {f"{rank} of 3: 3" for rank in range(3)}


_FAILS_FIRST = f"""
import os, sys
from pathlib import Path
{BARE}
mark = Path(sys.argv[1], "started." + os.environ["RANK"])
if os.environ["RANK"] == "1" and not mark.exists():
    os.environ["HORA_TREE_FAN_OUT"] = "nonsense"  # the others hear of it
mark.touch()
hvd.init()
hvd.synchronize(hvd.allreduce_async_(hvd.ones(1), name="x", op=hvd.Sum))
os.write(1, f"{{hvd.rank()}} of {{hvd.size()}}\\n".encode())
"""


def test_a_start_that_failed_leaves_nothing_for_the_next(two, tmp_path):
    """What a rank has said of the first start lies in a store that torchrun keeps."""
    words = (
        *TORCHRUN, "--nnodes", "2", "--nproc-per-node", "1", "--max-restarts", "3",
        "--rdzv-backend", "c10d", "--rdzv-id", "job", "--monitor-interval", "0.1",
        "--rdzv-endpoint", f"{two.address('h1')}:29506",
        sys.executable, "-c", _FAILS_FIRST, str(tmp_path),
    )  # fmt: skip
    jobs = [two.start(host, words, {"OMP_NUM_THREADS": "1"}) for host in ("h1", "h2")]
    try:
        said = [job.communicate(timeout=DEADLINE_S) for job in jobs]
    finally:
        for job in jobs:
            job.kill()
    assert [job.returncode for job in jobs] == [0, 0], said
    lines = sorted(line for out, _ in said for line in out.splitlines())
    assert lines == ["0 of 2", "1 of 2"]


# Of one rank, and what all say of it then.
GARBAGE = {
    "RANK=soon": "RANK='soon' is not a whole number",
    "GROUP_WORLD_SIZE=5": "WORLD_SIZE=4 with GROUP_WORLD_SIZE=5",
    "MASTER_ADDR=no.such.host": "MASTER_ADDR=no.such.host",
    "MASTER_PORT=1": "MASTER_PORT=1",
    "TORCHELASTIC_RUN_ID=other": "TORCHELASTIC_RUN_ID=other",
}
# argv: folder, and what rank 3 is told by mistake, one after the other. To the ranks each of these
# is another start of their job.
_WITH_GARBAGE = f"""
import os, sys, time
import torch.distributed  # which takes its time
{BARE}
rank, told = os.environ["RANK"], dict(os.environ)
open(f"{{sys.argv[1]}}/here.{{rank}}", "w").close()
while len([name for name in os.listdir(sys.argv[1]) if name[:5] == "here."]) < 4:
    time.sleep(0.02)
for start, garbage in enumerate(sys.argv[2:]):
    os.environ.update(told, TORCHELASTIC_RESTART_COUNT=str(start))
    if rank == "3":
        os.environ.update([garbage.split("=")])
    begun = time.monotonic()
    try:
        hvd.init()
    except hvd.HoraError as error:
        with open(f"{{sys.argv[1]}}/{{start}}.{{rank}}", "w") as out:
            out.write(f"{{time.monotonic() - begun}} {{error}}")
    # Who leaves first has its torchrun end the other rank of this host.
    while len([name for name in os.listdir(sys.argv[1]) if name[:2] == f"{{start}}."]) < 4:
        time.sleep(0.02)
        if time.monotonic() - begun > 8:
            sys.exit(1)
"""


@pytest.fixture(scope="module")
def errors(two, tmp_path_factory) -> dict[str, list[tuple[float, str]]]:
    """For each garbage, after how many seconds each rank failed, and with which words."""
    folder = tmp_path_factory.mktemp("errors")
    program = [sys.executable, "-c", _WITH_GARBAGE, str(folder), *GARBAGE]
    run_on(two, program, {"OMP_NUM_THREADS": "1"})
    found = {}
    for start, garbage in enumerate(GARBAGE):
        parts = [path.read_text().partition(" ") for path in folder.glob(f"{start}.*")]
        found[garbage] = [(float(seconds), words) for seconds, _, words in parts]
    return found


@pytest.mark.parametrize("garbage", GARBAGE)
def test_garbage_of_one_rank_is_told_to_all(errors, garbage):
    found = errors[garbage]
    print(found)
    assert len(found) == 4
    assert all(GARBAGE[garbage] in words for _, words in found)
    assert max(seconds for seconds, _ in found) < 5
