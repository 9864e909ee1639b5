"""Errors that surviving ranks of a horarun job see when a rank dies, exits, raises or stalls."""

from __future__ import annotations

import os
import random
import re
import signal
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest
from support.jobs import launched
from support.jobs.bare import BARE

pytestmark = pytest.mark.extended

# Follows BARE.
TRAIN_FOREVER = """
import os, sys
hvd.init()
ready = os.path.join({directory!r}, f"pid.{{hvd.rank()}}")
with open(ready + ".tmp", "w") as out:
    out.write(str(os.getpid()))
os.rename(ready + ".tmp", ready)
tensors = [ones(size) for size in (1, 1000, 300_000)]
try:
    while True:
        for handle in [hvd.allreduce_async_(t, name=str(len(t)), op=hvd.Max) for t in tensors]:
            hvd.synchronize(handle)
except hvd.PeerFailedError as error:
    with open(os.path.join({directory!r}, f"error.{{hvd.rank()}}"), "w") as out:
        out.write(f"{{error.reason.name}} {{error.ranks}}: {{error}}")
    sys.exit(3)
"""


def start(script: str, ranks: int, *options: str) -> launched.Launch:
    argv = "-np", ranks, *options, "--", sys.executable, "-c", script
    return launched.start(*argv, stderr=subprocess.STDOUT)


def run(script: str, ranks: int, *options: str) -> tuple[int, str]:
    with start(script, ranks, *options) as job:
        code, output, _ = job.finish()
    return code, output


@pytest.mark.parametrize("attempt", range(16))
@pytest.mark.basic
@pytest.mark.torch_independent
def test_killed_rank_is_named_by_every_survivor(attempt: int, tmp_path: Path) -> None:
    """Sends SIGKILL to a random rank at a random time."""
    rng = random.Random(attempt)
    ranks = 2 + attempt % 3
    victim = rng.randrange(ranks)
    job = start(BARE + TRAIN_FOREVER.format(directory=str(tmp_path)), ranks)
    pids = [int(job.wait_for_file(tmp_path / f"pid.{rank}")) for rank in range(ranks)]
    # Shared memory has no name in /dev/shm, so it cannot leak there.
    assert not [pid for pid in pids if "/dev/shm/" in Path(f"/proc/{pid}/maps").read_text()]
    time.sleep(rng.random() * 0.2)  # the random moment
    os.kill(pids[victim], signal.SIGKILL)
    code, output, _ = job.finish()
    assert code == 128 + signal.SIGKILL, output
    assert "SIGKILL" in output
    for rank in set(range(ranks)) - {victim}:
        cause, _, message = (tmp_path / f"error.{rank}").read_text().partition(": ")
        assert cause == f"PEER_EXITED ({victim},)", message
        assert re.search(rf"\brank {victim}\b", message), message
        assert str(pids[victim]) in message
    assert not [pid for pid in pids if psutil.pid_exists(pid)]


def test_exception_of_one_rank_reaches_the_others() -> None:
    code, output = run(
        BARE + "hvd.init()\n"
        "if hvd.rank() == 1: raise ValueError('no data on this rank')\n"
        "hvd.allreduce_(ones(1), name='x')\n",
        2,
    )
    assert code != 0
    assert re.search(r"\[0\].*PeerFailedError.*rank 1.*ValueError.*no data on this rank", output), (
        output
    )


@pytest.mark.parametrize(
    ("end", "then"),
    [("raise ValueError('mine')", "finally: pass"),
     ("raise ValueError('mine')", "except hvd.HoraError: sys.exit(3)"),
     ("hvd.shutdown(); raise ValueError('mine')", "finally: hvd.shutdown()"),
     ("sys.exit(75)", "finally: pass"), ("sys.exit(75)", "except hvd.HoraError: sys.exit(3)")],
)  # fmt: skip
def test_rank_named_by_the_others_is_the_root_cause(tmp_path: Path, end: str, then: str) -> None:
    os.mkfifo(tmp_path / "gone")
    code, output = run(
        BARE + "import atexit, os, select\n"
        f"gone = {str(tmp_path / 'gone')!r}\n"
        "if os.environ['RANK'] == '1':  # ends after rank 0\n"
        "    other = select.poll()\n"
        "    other.register(os.open(gone, os.O_RDONLY | os.O_NONBLOCK), select.POLLHUP)\n"
        "    atexit.register(other.poll)\n"
        "hvd.init()\n"
        f"if hvd.rank() == 1: {end}\n"
        "os.open(gone, os.O_WRONLY)  # until this process has ended\n"
        "try: hvd.allreduce_(ones(1), name='x')\n"
        f"{then}\n",
        2,
    )
    assert code == (75 if "75" in end else 1), output
    assert re.search(r"hora: rank 1 \(pid \d+\) exited with code", output), output


def test_exit_that_a_native_thread_passes_to_the_main_thread_is_reported() -> None:
    """Autograd does that for a hook on a GPU."""
    code, output = run(
        BARE + "import _thread, queue\n"
        "hvd.init()\n"
        "errors = queue.SimpleQueue()\n"
        "def hook():\n"
        "    try: sys.exit(75)\n"
        "    except SystemExit as error: errors.put(error)\n"
        "if hvd.rank() == 1:\n"
        "    _thread.start_new_thread(hook, ())\n"
        "    raise errors.get()\n"
        "hvd.allreduce_(ones(1), name='x')\n",
        2,
    )
    assert code == 75
    assert re.search(r"\[0\].*PeerFailedError.*rank 1 ended with exit code 75", output), output


@pytest.mark.parametrize(
    ("end", "message"),
    [("raise ValueError('no data')", "ValueError: no data"), ("sys.exit(75)", "exit code 75"),
     ("exit(75)", "exit code 75"), ("sys.exit('no data')", "exit code 1: no data"),
     ("sys.excepthook = print; raise ValueError('no data')", "ValueError: no data"),
     ("imported_exit(75)", "exit code 75")],
)  # fmt: skip
def test_failure_is_reported_before_user_threads_exit(
    tmp_path: Path, end: str, message: str
) -> None:
    os.mkfifo(tmp_path / "fifo")
    code, output = run(
        BARE + "import os, threading\n"
        "from concurrent.futures import ThreadPoolExecutor\n"
        "from sys import exit as imported_exit\n"
        "os.environ['HORA_STALL_ABORT_SECONDS'] = '15'\n"
        "hvd.init()\n"
        f"fifo = {str(tmp_path / 'fifo')!r}\n"
        "if hvd.rank() == 1:\n"
        "    reading = ThreadPoolExecutor().submit(lambda: open(fifo).read())\n"
        "    threading.Thread(target=reading.result).start()\n"
        f"    {end}\n"
        "try: hvd.allreduce_(ones(1), name='x')\n"
        "finally: open(fifo, 'w').close()\n",
        2,
    )
    assert code == (75 if "75" in end else 1)
    assert re.search(rf"\[0\].*PeerFailedError.*rank 1.*{message}", output), output


@pytest.mark.parametrize(
    "end",
    ["sys.exit(0)", "sys.exit()", "pass", "try: sys.exit(2)\n    except SystemExit: pass",
     "note_as_a_test_runner(ValueError()); sys.exit(0)"],
)  # fmt: skip
def test_user_threads_can_communicate_after_main_thread_exits(tmp_path: Path, end: str) -> None:
    """Rank 0 enters the operation only after the main thread of rank 1 has exited cleanly."""
    os.mkfifo(tmp_path / "ended")
    code, output = run(
        BARE + "import os, threading\n"
        "hvd.init()\n"
        f"ended = {str(tmp_path / 'ended')!r}\n"
        "def note_as_a_test_runner(error):\n"
        "    try: raise error\n"
        "    except ValueError: sys.last_value, sys.last_traceback = error, error.__traceback__\n"
        "def go_on():\n"
        "    threading.main_thread().join()\n"
        "    open(ended, 'w').close()\n"
        "    assert hvd.allreduce_(ones(1), name='x').tolist() == [2]\n"
        "if hvd.rank() == 1:\n"
        "    threading.Thread(target=go_on).start()\n"
        f"    {end}\n"
        "else:\n"
        "    open(ended).read()\n"
        "    assert hvd.allreduce_(ones(1), name='x').tolist() == [2]\n",
        2,
    )
    assert code == 0, output


@pytest.mark.parametrize(
    ("end", "code", "pattern"),
    [("raise ValueError('mine')", 1,
      r"rank 1 \(pid \d+\) failed with exit code 1 and is still running"),
     ("sys.exit(75)", 75, r"rank 1 \(pid \d+\) failed with exit code 75 and is still running"),
     ("raise SystemExit(75)", 143, r"rank 1 \(pid \d+\) caused the other ranks to fail and is"),
     ("threading.Event().wait()", 143, r"rank 1 \(.*\) caused the other ranks to fail and is")],
)  # fmt: skip
def test_hanging_failed_rank_is_the_root_cause(end: str, code: int, pattern: str) -> None:
    got, output = run(
        BARE + "import atexit, os, threading\n"
        "if os.environ['RANK'] == '1': atexit.register(threading.Event().wait)\n"
        "hvd.init()\n"
        f"if hvd.rank() == 1: {end}\n"
        "hvd.allreduce_(ones(1), name='x')\n",
        2,
        "--grace-period=0.5",
        "--stall-warning=0.5",
        "--stall-abort=1",
    )
    assert got == code, output
    assert re.search(f"hora: {pattern}", output), output
    assert "hora: rank 0: exit 1; rank 1: SIGTERM from the launcher" in output


def test_peer_failure_that_pytorch_has_wrapped_is_not_the_root_cause() -> None:
    _, output = run(
        BARE + "import atexit, os, threading\n"
        "if os.environ['RANK'] == '1': atexit.register(threading.Event().wait)\n"
        "hvd.init()\n"
        "if hvd.rank() == 1: raise ValueError('no data')\n"
        "try: hvd.allreduce_(ones(1), name='x')\n"
        "except hvd.PeerFailedError as error: raise RuntimeError(f'callback: {error}') from None\n",
        2,
        "--grace-period=0.5",
    )
    assert re.search(r"hora: rank 1 \(pid \d+\)", output), output
    assert not re.search(r"hora: rank 0 \(pid \d+\)", output), output


def test_root_cause_that_exits_late_sets_the_exit_code(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "noted")
    job = start(
        BARE + "import atexit, os\n"
        f"noted = {str(tmp_path / 'noted')!r}\n"
        "if os.environ['RANK'] == '1': atexit.register(lambda: open(noted).read())\n"
        "hvd.init()\n"
        "if hvd.rank() == 1: raise SystemExit(75)\n"
        "hvd.allreduce_(ones(1), name='x')\n",
        2,
        "--grace-period=1",
    )
    job.wait_for(1, "is still running")
    (tmp_path / "noted").write_text("")
    code, output, _ = job.finish()
    assert code == 75, output
    assert re.search(r"hora: rank 1 \(pid \d+\) exited with code 75", output), output


def test_rank_that_exits_cleanly_is_named_by_those_that_need_it() -> None:
    code, output = run(
        BARE + "hvd.init()\nif hvd.rank() == 0: hvd.allreduce_(ones(1), name='x')\n",
        2,
    )
    assert code != 0
    assert re.search(r"\[0\].*ShutDownError.*rank 1", output), output


def test_missing_bootstrap_pipe_is_reported_to_all_ranks() -> None:
    """Otherwise the rank would run as a single-rank job, or wait for a torchrun store."""
    code, output = run(
        BARE + "import os\n"
        "if os.environ['RANK'] == '1': del os.environ['HORA_BOOTSTRAP_FD']\n"
        "try: hvd.init()\n"
        "except hvd.HoraError as error:\n"
        "    print('error:', error, flush=True)\n"
        "    raise SystemExit(3)\n",
        3,
        "--start-timeout=600",
    )
    assert code == 3
    assert re.search(r"\[1\].*HORA_BOOTSTRAP_FD is not set, although horarun", output), output
    message = r"rank 1 \(pid \d+ on \S+\) exited with code 3 before the rendezvous completed"
    # A rank that arrives after rank 0 has exited with that error reports the exit of rank 0.
    for rank in (0, 2):
        assert re.search(rf"\[{rank}\] error: .*({message}|rank 0 .*has exited)", output), output


def test_stall_is_reported_once_and_ends() -> None:
    code, output = run(
        BARE + "import time\n"
        "hvd.init()\n"
        "def evaluate(): time.sleep(2)\n"
        "if hvd.rank() == 2: evaluate()\n"
        "else: hvd.allreduce_(ones(1), name='lost')\n"
        "hvd.allreduce_(ones(1), name='late')\n",
        3,
        "--stall-warning=0.3",
        "--stall-abort=1.2",
    )
    assert code != 0
    warnings = re.findall(r"warning: 'lost' .*", output)
    assert len(warnings) == 1, output
    assert re.search(r"missing on rank 2\. .* in evaluate at <string>:\d+", warnings[0]), output
    error = r".*StallError: rank 2 never submitted.*'lost'"
    # The explanations of two ranks differ if one of them exits first.
    for rank in range(2):
        shown = rf"(\[{rank}\]|ranks 0-[12] showed the same traceback:|ranks 1-2 showed){error}"
        assert re.search(shown, output), output
    assert re.search(rf"\[2\]{error}", output), output


def test_data_loader_workers_do_not_hide_a_death(tmp_path: Path) -> None:
    """A forked child that outlives its parent must not keep the parent's connection open."""
    script = TRAIN_FOREVER.replace(
        "tensors = [",
        "child = os.fork() if hvd.rank() == 1 else 1\n"
        "if child == 0:\n"
        "    time.sleep(20)\n"
        "    os._exit(0)\n"
        "tensors = [",
    )
    job = start(BARE + script.format(directory=str(tmp_path)), 2)
    pids = [int(job.wait_for_file(tmp_path / f"pid.{rank}")) for rank in range(2)]
    time.sleep(0.3)  # the random moment
    os.kill(pids[1], signal.SIGKILL)
    output = job.finish().output
    assert "rank 1" in (tmp_path / "error.0").read_text(), output


def test_forked_child_raises_not_initialized() -> None:
    code, output = run(
        BARE + "import os\n"
        "hvd.init()\n"
        "child = os.fork()\n"
        "if child == 0:\n"
        "    try: hvd.allreduce_(ones(1), name='x')\n"
        "    except hvd.NotInitializedError as error: print('child:', error, flush=True)\n"
        "    os._exit(0)\n"
        "os.waitpid(child, 0)\n"
        "assert hvd.allreduce_(ones(1), name='x').tolist() == [2]\n",
        2,
    )
    assert code == 0, output
    assert re.search(r"child:.*forked", output), output


def test_forked_child_keeps_the_topology() -> None:
    code, output = run(
        BARE + "import os\n"
        "assert not hvd.is_initialized()\n"
        "hvd.init()\n"
        "numbers = lambda: (hvd.is_initialized(), hvd.rank(), hvd.size(), hvd.local_rank(),\n"
        "    hvd.local_size(), hvd.cross_rank(), hvd.cross_size())\n"
        "mine = numbers()\n"
        "child = os.fork()\n"
        "if child == 0: os._exit(0 if numbers() == mine else 1)\n"
        "assert os.waitpid(child, 0)[1] == 0\n"
        "hvd.shutdown()\n"
        "child = os.fork()\n"
        "if child == 0: os._exit(int(hvd.is_initialized()))\n"
        "assert os.waitpid(child, 0)[1] == 0\n",
        2,
    )
    assert code == 0, output


def test_idle_ranks_use_almost_no_cpu() -> None:
    """Each rank may use 0.5 % of a core over two idle seconds that follow some work."""
    code, output = run(
        BARE + "import time\n"
        "hvd.init()\n"
        "for _ in range(100): hvd.allreduce_(ones(10), name='x')\n"
        "before = time.process_time()\n"
        "time.sleep(2)\n"
        "print('used', time.process_time() - before, flush=True)\n"
        "hvd.allreduce_(ones(1), name='end')\n",
        2,
    )
    assert code == 0, output
    used = [float(seconds) for seconds in re.findall(r"used ([0-9.e-]+)", output)]
    assert len(used) == 2
    assert max(used) <= 0.005 * 2, used
