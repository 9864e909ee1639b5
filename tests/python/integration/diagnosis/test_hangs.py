"""Stall warnings and timeouts of real jobs name the cause of the wait."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import hora
import numpy
import pytest
from support.jobs import launched
from support.jobs.bare import BARE

from benchmarks.cluster.network import Network, ip, unavailable_reason
from benchmarks.cluster.ranks import fork_ranks

pytestmark = [pytest.mark.extended, pytest.mark.cpu_bound]

DEADLINE_S = 120


def start(*argv: str | Path) -> launched.Launch:
    pipes = {"stdin": subprocess.PIPE, "stderr": subprocess.STDOUT}
    return launched.start("--grace-period=0.2", *argv, timeout_s=DEADLINE_S, **pipes)


@pytest.mark.allow_stderr("the ranks train different models")
def test_timeouts_name_cycles_and_uneven_batches(tmp_path: Path) -> None:
    pytest.importorskip("torch")
    script = Path(__file__).parents[2] / "support/diagnosis/hang_ranks.py"
    dumps = f"TORCH_FR_DUMP_TEMP_FILE={tmp_path}/"
    with start("-np", "3", "--replace-gloo", "-x", dumps, script) as job:
        code, output, _ = job.finish()
    assert code == 0, output


# Rank 3 waits for rank 2, which waits with rank 1 for rank 0 in another process set. Rank 0 saves
# twice: until the test has seen the warning, and then for three times the limit.
_CHECKPOINTS = f"""{BARE}
import time, hora
hvd.init()
first, second = hora.add_process_set([0, 1, 2]), hora.add_process_set([2, 3])
def save(epoch):
    time.sleep(2.5) if epoch else sys.stdin.readline()
for epoch in range(2):
    if hvd.rank() == 0:
        save(epoch)
    for ranks in (each for each in (first, second) if each.included()):
        id = ranks.process_set_id
        handles = [hvd.allreduce_async_(ones(1), str(n), hvd.Sum, id) for n in range(100)]
        for handle in reversed(handles):
            handle.wait()
    hvd.allreduce_(ones(1), "epoch")
"""


def test_checkpoints_cause_one_warning_per_job() -> None:
    with start("-np", "4", "--stall-warning=0.8", sys.executable, "-c", _CHECKPOINTS) as job:
        job.wait_for(1, "in save")  # a start may be slow too
        code, output, _ = job.finish(b"\n")
    warning, *repeats = (line for line in job.lines if "in save" in line)
    assert re.search(r"warning: .* Rank 0 on \S+ is not waiting .* in save at <string>:", warning)
    assert "HORA_STALL_ABORT_SECONDS=0" in warning
    assert "uneven" not in warning
    assert (code, repeats) == (0, []), output


_STOPPED = f"""{BARE}
import os, signal
from hora import _core
hvd.init()
hvd.allreduce_(ones(1), "started")
if hvd.rank() == 2:
    os.kill(os.getpid(), signal.SIGSTOP)
_core.receive(ones(1), 2, 0, 0).wait() if hvd.rank() == 1 else hvd.allreduce_(ones(1), "x")
"""


def test_a_timeout_names_a_stopped_rank() -> None:
    with start("-np", "3", "--stall-abort=1.5", sys.executable, "-c", _STOPPED) as job:
        output = job.finish().output
    assert re.search(r"\[0\]! .*StallError: .* Rank 2 on \S+ is stopped by a signal", output), (
        output
    )


def initialize() -> None:
    hora.init()
    hora.allreduce(numpy.ones(1), name="started")


def stall_error() -> str:
    with pytest.raises(hora.errors.StallError) as error:
        hora.allreduce(numpy.ones(1), name="x")
    return str(error.value)


@pytest.mark.skipif(bool(unavailable_reason()), reason=unavailable_reason() or "possible")
@pytest.mark.parametrize("silent", [0, 2])  # rank 0 is the root of the tree, and the first arbiter
def test_a_timeout_names_a_silent_host(silent: int) -> None:
    with (
        Network(3) as network,
        fork_ranks(network, [1] * 3, {"HORA_STALL_ABORT_SECONDS": "1"}) as ranks,
    ):
        ranks.call(initialize)
        host = network.names[silent]
        ip("-n", network.namespace(host), "link", "set", "eth0", "down")
        errors = ranks.call_on([rank for rank in range(3) if rank != silent], stall_error)
    for error in errors:
        assert f"Rank {silent} on {host} is unreachable: its host is silent." in error
