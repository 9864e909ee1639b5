"""The time during which a job is suspended does not count against its timeouts."""

from __future__ import annotations

import contextlib
import os
import signal
import sys
import time
from pathlib import Path

import pytest
from support.jobs import launched
from support.jobs.bare import BARE
from support.jobs.waiting import wait_until
from support.network.hosts import Hosts

pytestmark = pytest.mark.extended

TIMEOUT_S = 4
DEADLINE_S = 60  # for a whole job

# The last rank makes its call only after the job has been resumed.
LATE_CALL = """
import os, time
from pathlib import Path
def wait_for(name):
    while not Path({folder!r}, name).exists():
        time.sleep(0.01)
rank, last = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"]) - 1
{before}
if rank < last:
    wait_for(f"ready.{{last}}")
Path({folder!r}, f"ready.{{rank}}").touch()
if rank == last:
    wait_for("resumed")
{call}
"""
C10D = f"""
from datetime import timedelta
import hora.torch.distributed, torch, torch.distributed as dist
timeout = timedelta(seconds={TIMEOUT_S})
"""


def suspend_until_after_the_timeout(job, folder: Path, ranks: int, stop, resume) -> None:
    try:
        for rank in range(ranks):
            ready = folder / f"ready.{rank}"
            wait_until(lambda x=ready: x.exists() or job.poll() is not None, ready.name, DEADLINE_S)
            assert ready.exists(), job.communicate()
        time.sleep(0.3)  # lets the calls begin; otherwise the test would check nothing
        stop()
        time.sleep(TIMEOUT_S + 1.5)
        resume()
        time.sleep(0.3)  # the last rank is still late, but within the timeout
        (folder / "resumed").touch()
        output = job.communicate(timeout=DEADLINE_S)
    finally:
        job.kill()
    assert job.returncode == 0, output


@pytest.mark.parametrize(
    ("imports", "ranks", "option", "before", "call"),
    [
        (BARE, 3, "--start-timeout", "", "hvd.init()"),
        (BARE, 3, "--stall-abort", "hvd.init()", "hvd.allreduce_(ones(1), 'late')"),
        (
            C10D, 2, "", "dist.init_process_group('hora'); dist.barrier()",
            "dist.distributed_c10d._set_pg_timeout(timeout)\n"
            "(dist.send if rank == last else dist.recv)(torch.ones(1), last - rank)",
        ),
        (
            C10D, 2, "", "store = dist.FileStore(os.path.join({folder!r}, 'store'))",
            "dist.init_process_group('hora', None, timeout, last + 1, rank, store)",
        ),
    ],
    ids=["init", "allreduce", "recv", "init_process_group"],
)  # fmt: skip
def test_call_survives_ctrl_z(tmp_path, imports, ranks, option, before, call):
    folder = str(tmp_path)
    script = LATE_CALL.format(folder=folder, before=before.format(folder=folder), call=call)
    options = (option, TIMEOUT_S) if option else ()
    job = launched.start("-np", ranks, *options, sys.executable, "-c", imports + script).process
    suspend_until_after_the_timeout(
        job,
        tmp_path,
        ranks,
        lambda: job.send_signal(signal.SIGTSTP),
        lambda: job.send_signal(signal.SIGCONT),
    )


def test_init_survives_the_suspension_of_all_hosts(tmp_path):
    script = tmp_path / "late.py"
    script.write_text(BARE + LATE_CALL.format(folder=str(tmp_path), before="", call="hvd.init()"))
    with Hosts(2, tmp_path) as hosts:

        def signal_all(signum):
            for pid in hosts.processes("h1") + hosts.processes("h2"):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signum)

        options = ("-H", "h1:1,h2:1", "--start-timeout", str(TIMEOUT_S))
        job = hosts.start("h1", hosts.horarun(*options, sys.executable, str(script)))
        suspend_until_after_the_timeout(
            job, tmp_path, 2, lambda: signal_all(signal.SIGSTOP), lambda: signal_all(signal.SIGCONT)
        )
