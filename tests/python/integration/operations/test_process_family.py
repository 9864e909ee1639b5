"""Ranks and their relatives: worker processes, driver scripts and stopped processes."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
from support.jobs import launched
from support.jobs.bare import BARE

pytestmark = pytest.mark.extended


def start(script: Path | str, ranks: int, **environ: str) -> launched.Launch:
    argv = [script] if isinstance(script, Path) else ["-c", script]
    options = "-np", ranks, "--grace-period", "0.2", "--"
    return launched.start(*options, sys.executable, *argv, env=environ, stderr=subprocess.STDOUT)


def run(script: Path | str, ranks: int = 2) -> tuple[int, str]:
    with start(script, ranks) as job:
        code, output, _ = job.finish()
    return code, output


@pytest.mark.parametrize("begin", ["hvd.init()", "if __name__ == '__main__': hvd.init()"])
@pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])
def test_worker_that_reimports_the_script_knows_its_rank(
    tmp_path: Path, method: str, begin: str
) -> None:
    script = tmp_path / "train.py"
    script.write_text(
        f"{BARE}\nimport hora.process_sets, multiprocessing\n{begin}\n"
        "def work(queue):\n"
        "    all = hora.process_sets.global_process_set\n"
        "    numbers = hvd.rank(), hvd.size(), hvd.local_rank(), all.rank(), all.size()\n"
        "    queue.put((hvd.is_initialized(), *numbers))\n"
        "if __name__ == '__main__':\n"
        f"    context = multiprocessing.get_context({method!r})\n"
        "    queue = context.Queue()\n"
        "    worker = context.Process(target=work, args=(queue,))\n"
        "    worker.start()\n"
        "    print('worker', *queue.get())\n"
        "    worker.join()\n"
        "    hvd.synchronize(hvd.allreduce_async_(hvd.ones(1), name='x', op=hvd.Sum))\n"
    )
    code, output = run(script)
    assert code == 0, output
    assert "[0] worker True 0 2 0 0 2" in output
    assert "[1] worker True 1 2 1 1 2" in output


@pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])
def test_workers_see_the_current_generation(tmp_path: Path, method: str) -> None:
    """This includes workers that predate ``init``, and those of an older fork server."""
    script = tmp_path / "train.py"
    script.write_text(
        f"{BARE}\nimport multiprocessing\n"
        "def is_in_group(_): return hvd.is_initialized()\n"
        "def ask(_):\n"
        "    hvd.init()\n"
        "    return hvd.rank(), hvd.size()\n"
        f"context = multiprocessing.get_context({method!r})\n"
        "if __name__ == '__main__':\n"
        "    old = context.Pool(1)\n"
        "    assert old.map(is_in_group, [0]) == [False]\n"
        "hvd.init()\n"
        "if __name__ == '__main__':\n"
        "    print('first', *old.map(ask, [0]), *context.Pool(1).map(ask, [0]))\n"
        "    is_last = hvd.rank() == 1\n"
        "    hvd.shutdown()\n"
        "    if is_last:\n"
        "        hvd.init()\n"
        "        print('then', *old.map(ask, [0]), *context.Pool(1).map(ask, [0]))\n"
    )
    code, output = run(script)
    assert code == 0, output
    assert "[0] first (0, 2) (0, 2)" in output
    assert "[1] first (1, 2) (1, 2)" in output
    assert "[1] then (0, 1) (0, 1)" in output


def test_a_worker_of_joblib_knows_its_rank(tmp_path: Path) -> None:
    pytest.importorskip("joblib")
    script = tmp_path / "train.py"
    script.write_text(
        f"{BARE}\nimport joblib\nhvd.init()\n"
        "def ask(): return hvd.rank(), hvd.size()\n"
        "print('worker', *joblib.Parallel(n_jobs=2)([joblib.delayed(ask)()]))\n"
    )
    code, output = run(script)
    assert code == 0, output
    assert "[1] worker (1, 2)" in output


def test_a_driver_may_start_the_real_script(tmp_path: Path) -> None:
    script = tmp_path / "train.py"
    script.write_text(f"{BARE}\nhvd.init()\nprint('rank', hvd.rank(), 'of', hvd.size())\n")
    driver = "import subprocess, sys; sys.exit(subprocess.call([sys.executable, {!r}]))"
    code, output = run(driver.format(str(script)))
    assert code == 0, output
    assert "[1] rank 1 of 2" in output


def test_exit_before_init_is_reported_to_the_peers() -> None:
    began = time.monotonic()
    code, output = run(BARE + "import os\nif os.environ['RANK'] == '0': hvd.init()\n")
    assert code == 1, output
    assert "rank 1 (pid " in output
    assert (
        f" on {os.uname().nodename}) exited with code 0 before the rendezvous completed" in output
    )
    assert time.monotonic() - began < 20  # well before the start timeout of 30 s


def test_a_stopped_rank_0_is_warned_about(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pid")
    job = start(
        BARE + "import os\nhvd.init()\n"
        "if hvd.rank() == 0:\n"
        f"    open({str(tmp_path / 'pid')!r}, 'w').write(str(os.getpid()))\n"
        "    import signal; signal.pause()\n"
        "hvd.synchronize(hvd.allreduce_async_(hvd.ones(1), name='x', op=hvd.Sum))\n",
        3,
        HORA_STALL_WARNING_SECONDS="0.5",
        HORA_STALL_ABORT_SECONDS="3",
    )
    with job:
        os.kill(int((tmp_path / "pid").read_text()), signal.SIGSTOP)
        output = job.finish().output
    assert output.count("warning: 'x' has waited") == 1, output
    assert re.search(r"warning: .* missing on rank 0\. Rank 0 on \S+ is stopped", output), output


@pytest.mark.skipif(os.geteuid() != 0, reason="network namespaces need root")
def test_rank_in_another_network_namespace_gets_an_explanation() -> None:
    code, output = run(
        f"{BARE}\nimport ctypes, os\n"
        "new_network = 0x40000000\n"
        "if os.environ['RANK'] == '1':\n"
        "    assert ctypes.CDLL(None).unshare(new_network) == 0\n"
        "hvd.init()\n"
    )
    assert code != 0
    assert "is in a different network namespace than the other ranks of its host" in output, output
