"""Runs horarun jobs whose processes are forked from a server that has already imported torch.

Importing torch takes a rank longer than a small training. The launcher, its ranks, their pipes and
their signals are real; only the ``exec`` of a rank is replaced by running its script in the fork.
"""

from __future__ import annotations

import atexit
import contextlib
import gc
import json
import os
import re
import runpy
import signal
import subprocess
import sys
import threading
import time
import traceback
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple, NoReturn

TIMEOUT_S = 60


class JobResult(NamedTuple):
    exit_code: int
    output: str  # stdout and stderr


class ForkServer:
    """Owns the server process, which runs one job at a time."""

    def __init__(self) -> None:
        self._process = subprocess.Popen(
            [sys.executable, __file__], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
            env={**os.environ, "OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"},
        )  # fmt: skip

    def horarun(self, options: Sequence[str], script: Sequence[str], log: Path) -> JobResult:
        """Runs ``horarun OPTIONS python SCRIPT`` until all of its processes have exited."""
        assert self._process.stdin
        assert self._process.stdout
        argv = [*options, "--spares", "0", sys.executable, *script]
        print(json.dumps([argv, str(log)]), file=self._process.stdin, flush=True)
        return JobResult(int(self._process.stdout.readline()), log.read_text())

    def close(self) -> None:
        self._process.communicate()


class _ForkedRank:
    """Replaces ``rank_process.spawn`` and the ``Popen`` object that it returns."""

    def __init__(
        self, command: Sequence[str], env: Mapping[str, str], pass_fds: Sequence[int], **_: object
    ) -> None:
        from hora.launch.ranks.process_tree import die_with_parent

        (stdout, child_stdout), (stderr, child_stderr) = os.pipe(), os.pipe()
        launcher = os.getpid()
        self.pid = _fork_while_threads_sleep()
        if self.pid == 0:
            os.setsid()
            die_with_parent(launcher)
            os.dup2(child_stdout, 1)
            os.dup2(child_stderr, 2)
            _reset_as_exec_does(env, pass_fds)
            _exit_after(lambda: _run_script(command[1:]))
        os.close(child_stdout)
        os.close(child_stderr)
        self.stdout, self.stderr = os.fdopen(stdout, "rb"), os.fdopen(stderr, "rb")


def _fork_while_threads_sleep() -> int:
    """Forks at a moment when the launcher's store thread is blocked and therefore holds no lock."""
    while True:
        before = _other_threads()
        if any("sleeping" not in state for state, *_ in before):
            time.sleep(0.001)
            continue
        read_end, write_end = os.pipe()
        if (pid := os.fork()) == 0:
            os.close(write_end)
            if not os.read(read_end, 1):
                os._exit(1)
            return 0
        is_safe = _other_threads() == before
        os.write(write_end, b"1" * is_safe)
        os.close(write_end)
        os.close(read_end)
        if is_safe:
            return pid
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)


def _other_threads() -> list[list[str]]:
    """Returns the state and the context switch counts of each thread but the main one."""
    tasks = (task for task in Path("/proc/self/task").iterdir() if int(task.name) != os.getpid())
    pattern = re.compile(r"^(?:State|\w+_ctxt_switches):.*", re.MULTILINE)
    return [pattern.findall((task / "status").read_text()) for task in tasks]


def _reset_as_exec_does(env: Mapping[str, str], pass_fds: Sequence[int]) -> None:
    gc.freeze()  # a finalizer of the launcher's objects would close a reused descriptor
    signal.set_wakeup_fd(-1)
    for number in signal.valid_signals():
        if callable(signal.getsignal(number)):
            signal.signal(number, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, [])
    for fd in set(map(int, os.listdir("/proc/self/fd"))) - {0, 1, 2, *pass_fds}:
        with contextlib.suppress(OSError):
            os.close(fd)
    os.environ.clear()
    os.environ.update(env)


def _run_script(argv: Sequence[str]) -> int:
    from hora import c10d_backend

    c10d_backend.register()  # as ``import torch`` does
    sys.argv = list(argv)
    try:
        runpy.run_path(argv[0], run_name="__main__")
    finally:
        threading._shutdown()
        atexit._run_exitfuncs()
    return 0


def _exit_after(main: Callable[[], int]) -> NoReturn:
    code = 1
    try:
        code = main()
    except SystemExit as stop:
        code = stop.code if isinstance(stop.code, int) else int(stop.code is not None)
    except BaseException:
        traceback.print_exc()
    finally:
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(code)


def _preload() -> None:
    """Imports the modules that a rank needs, including those that torch loads on first use."""
    import hora.torch as hvd
    import hora.torch.elastic.distributed.process_groups
    import psutil  # noqa: F401
    import torch
    import torch.distributed.fsdp
    import torchdata.stateful_dataloader  # noqa: F401
    from hora.launch.ranks import rank_process

    rank_process.spawn = _ForkedRank
    for name in hora.torch.__all__:
        getattr(hvd, name)
    model = torch.nn.Linear(2, 2)
    model(torch.ones(2)).sum().backward()
    torch.optim.Adam(model.parameters()).step()
    gc.freeze()


def _serve() -> None:
    from hora.launch import cli
    from hora.launch.ranks.process_tree import become_subreaper, descendants, signal_processes

    _preload()
    become_subreaper()
    signal.signal(
        signal.SIGALRM, lambda *_: signal_processes(descendants(os.getpid()), signal.SIGKILL)
    )
    for line in sys.stdin:
        argv, log = json.loads(line)
        if (launcher := os.fork()) == 0:
            os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
            os.dup2(os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND), 1)
            os.dup2(1, 2)
            _exit_after(lambda: cli.main(argv))  # noqa: B023 - called at once
        signal.alarm(TIMEOUT_S)
        code = os.waitstatus_to_exitcode(os.waitpid(launcher, 0)[1])
        with contextlib.suppress(ChildProcessError):  # the orphans of a killed launcher
            while True:
                os.wait()
        if not signal.alarm(0):
            with open(log, "a") as file:
                print(f"the job was killed after a timeout of {TIMEOUT_S} s", file=file)
        print(code, flush=True)


if __name__ == "__main__":
    _serve()
