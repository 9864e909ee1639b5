"""Restarts and init failures under torchrun."""

from __future__ import annotations

import sys

import pytest
from support.jobs.bare import BARE
from support.jobs.stderr_check import ANY_TRACEBACK
from support.launchers.torchruns import DEADLINE_S, TORCHRUN, run_on

pytestmark = pytest.mark.extended

pytest.importorskip("torch")


_RESTARTED = f"""{BARE}
import os, signal
rank = os.environ["RANK"]
marker = os.path.join(sys.argv[1], rank)
hvd.init()
total = hvd.allreduce_(hvd.ones(1), name="total").tolist()
os.write(1, f"{{hvd.rank()}} of {{hvd.size()}}: {{total[0]:g}}\\n".encode())  # Atomic.
if not os.path.exists(marker):
    open(marker, "w").close()
    if rank == "1":
        os._exit(1)
    signal.pause()  # Until torchrun terminates it.
"""


def test_ranks_rendezvous_again_after_a_restart(two, tmp_path):
    """Only the failed host counts a restart, and the first group's store still exists."""
    argv = (
        *TORCHRUN,
        "--nnodes",
        "2",
        "--nproc-per-node",
        "1",
        "--max-restarts",
        "1",
        "--rdzv-backend",
        "c10d",
        "--rdzv-id",
        "job",
        "--monitor-interval",
        "0.1",
        "--rdzv-endpoint",
        f"{two.address('h1')}:29505",
        sys.executable,
        "-c",
        _RESTARTED,
        str(tmp_path),
    )
    jobs = [two.start(host, argv, {"OMP_NUM_THREADS": "1"}) for host in ("h1", "h2")]
    try:
        outputs = [job.communicate(timeout=DEADLINE_S) for job in jobs]
    finally:
        for job in jobs:
            job.kill()
    assert [job.returncode for job in jobs] == [0, 0], outputs
    lines = sorted(line for out, _ in outputs for line in out.splitlines())
    assert lines == sorted([f"{rank} of 2: 2" for rank in range(2)] * 2)


_GROWS = f"""{BARE}
import os, signal
for _ in range(2):
    hvd.shutdown()
    hvd.init()
    total = hvd.allreduce_(hvd.ones(1), name="total").tolist()
os.write(1, f"{{hvd.rank()}} of {{hvd.size()}}: {{total[0]:g}}\\n".encode())
if hvd.size() == 2:
    signal.pause()  # Until torchrun terminates it.
"""


def test_restart_with_a_different_world_size(two):
    def start(host, ranks):
        argv = (
            *TORCHRUN,
            "--nnodes",
            "1:2",
            "--nproc-per-node",
            ranks,
            "--monitor-interval",
            "0.1",
            "--rdzv-backend",
            "c10d",
            "--rdzv-id",
            "job",
            "--rdzv-conf",
            "last_call_timeout=1",
            "--rdzv-endpoint",
            f"{two.address('h1')}:29507",
            sys.executable,
            "-c",
            _GROWS,
        )
        # Otherwise torchrun never gives the store's address to a node that joins later.
        return two.start(host, argv, {"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"})

    jobs = [start("h1", "2")]
    try:
        assert {jobs[0].stdout.readline() for _ in range(2)} == {"0 of 2: 2\n", "1 of 2: 2\n"}
        jobs.append(start("h2", "1"))
        outputs = [jobs[0].communicate(timeout=DEADLINE_S)]
        assert jobs[0].returncode == 0, outputs[0][1]
        outputs.append(jobs[1].communicate(timeout=DEADLINE_S))
    finally:
        for job in jobs:
            job.kill()
    assert jobs[1].returncode == 0, outputs[1][1]
    lines = {line for out, _ in outputs for line in out.splitlines() if "of 3" in line}
    assert lines == {f"{rank} of 3: 3" for rank in range(3)}


_FAILS_FIRST = f"""
import os, sys
from pathlib import Path
{BARE}
mark = Path(sys.argv[1], "started." + os.environ["RANK"])
if os.environ["RANK"] == "1" and not mark.exists():
    os.environ["HORA_TREE_FAN_OUT"] = "nonsense"  # Reported to the other rank.
mark.touch()
hvd.init()
hvd.synchronize(hvd.allreduce_async_(hvd.ones(1), name="x", op=hvd.Sum))
os.write(1, f"{{hvd.rank()}} of {{hvd.size()}}\\n".encode())
"""


@pytest.mark.allow_stderr(ANY_TRACEBACK)
def test_init_error_does_not_affect_the_restart(two, tmp_path):
    """The error of the first attempt stays in the store that torchrun keeps."""
    argv = (
        *TORCHRUN,
        "--nnodes",
        "2",
        "--nproc-per-node",
        "1",
        "--max-restarts",
        "3",
        "--rdzv-backend",
        "c10d",
        "--rdzv-id",
        "job",
        "--monitor-interval",
        "0.1",
        "--rdzv-endpoint",
        f"{two.address('h1')}:29506",
        sys.executable,
        "-c",
        _FAILS_FIRST,
        str(tmp_path),
    )
    jobs = [two.start(host, argv, {"OMP_NUM_THREADS": "1"}) for host in ("h1", "h2")]
    try:
        outputs = [job.communicate(timeout=DEADLINE_S) for job in jobs]
    finally:
        for job in jobs:
            job.kill()
    assert [job.returncode for job in jobs] == [0, 0], outputs
    lines = sorted(line for out, _ in outputs for line in out.splitlines())
    assert lines == ["0 of 2", "1 of 2"]


# An invalid setting on one rank, and the error that all ranks then report.
INVALID_SETTINGS = {
    "RANK=soon": "RANK='soon' is not a whole number",
    "LOCAL_RANK=2": "LOCAL_RANK='2' is not a whole number from 0 to 1",
    "HORA_TREE_FAN_OUT=wide": "HORA_TREE_FAN_OUT",
}
# argv: a directory, then the invalid settings for rank 3. Each counts as one restart of the job.
_WITH_INVALID_SETTING = f"""
import os, sys
{BARE}
from support.jobs.waiting import wait_until
rank, environ = os.environ["RANK"], dict(os.environ)
for start, setting in enumerate(sys.argv[2:]):
    os.environ.update(environ, TORCHELASTIC_RESTART_COUNT=str(start))
    if rank == "3":
        os.environ.update([setting.split("=")])
    try:
        hvd.init()
    except hvd.HoraError as error:
        with open(f"{{sys.argv[1]}}/draft.{{rank}}", "w") as out:
            out.write(str(error))
        os.rename(out.name, f"{{sys.argv[1]}}/{{start}}.{{rank}}")
    # Wait for the other ranks, because torchrun kills them when one exits.
    paths = [f"{{sys.argv[1]}}/{{start}}.{{each}}" for each in range(4)]
    wait_until(lambda: all(map(os.path.exists, paths)), "the errors of all ranks")
"""


@pytest.fixture(scope="module")
def errors(two, tmp_path_factory) -> dict[str, list[str]]:
    """Each rank's error message, by invalid setting. The errors must not depend on a timeout."""
    folder = tmp_path_factory.mktemp("errors")
    program = [sys.executable, "-c", _WITH_INVALID_SETTING, str(folder), *INVALID_SETTINGS]
    run_on(two, program, {"OMP_NUM_THREADS": "1", "HORA_START_TIMEOUT_SECONDS": "600"})
    return {
        setting: [path.read_text() for path in folder.glob(f"{start}.*")]
        for start, setting in enumerate(INVALID_SETTINGS)
    }


@pytest.mark.parametrize("setting", INVALID_SETTINGS)
def test_invalid_variable_is_reported_to_all_ranks(errors, setting):
    found = errors[setting]
    print(found)
    assert len(found) == 4
    assert all(INVALID_SETTINGS[setting] in text for text in found)
