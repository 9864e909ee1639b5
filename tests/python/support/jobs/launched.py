"""Starts jobs under horarun on this host, and waits for them with timeouts instead of sleeps."""

from __future__ import annotations

import os
import select
import signal
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

import hora

from support.jobs.fork_server import forked_python
from support.jobs.pidfd import pidfd_open
from support.jobs.stderr_check import check_stderr
from support.jobs.waiting import wait_until

DEADLINE_S = 20.0  # for one event, or for a job without PyTorch
JOB_TIMEOUT_S = 60.0
PACKAGE_ROOT = Path(hora.__file__).parents[1]
# For a job that another program starts, such as a shell or a scheduler. Otherwise, use `start`.
HORARUN = (sys.executable, "-m", "hora.launch")


def environment(**changes: str) -> dict[str, str]:
    """Returns this process's environment without the variables of any launcher."""
    dropped = ("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "OMP_NUM_THREADS")
    kept = {
        name: value
        for name, value in os.environ.items()
        if name not in dropped and not name.startswith(("HORA_", "HOROVOD_", "TORCHELASTIC_"))
    }
    return {**kept, "PYTHONPATH": str(PACKAGE_ROOT), **changes}


def job_environment(changes: Mapping[str, str | None]) -> dict[str, str]:
    """Returns the environment of ``start``, which also suits a job under another launcher."""
    # PACKAGE_ROOT may contain another PyTorch than the one under test.
    defaults = {"PYTHONPATH": os.environ.get("PYTHONPATH"), "OMP_NUM_THREADS": "1"}
    variables = {**environment(), **defaults, **changes}
    return {name: value for name, value in variables.items() if value is not None}


def default_signals() -> None:
    """Restores the signals that a background shell ignores for its children."""
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    signal.signal(signal.SIGHUP, signal.SIG_DFL)


class JobResult(NamedTuple):
    exit_code: int
    stdout: str
    stderr: str

    @property
    def output(self) -> str:
        return self.stdout + self.stderr


@dataclass
class Launch:
    """A running launcher whose stdout is read line by line. Leaving its context stops it."""

    process: subprocess.Popen[bytes]
    timeout_s: float = DEADLINE_S  # for each wait
    lines: list[str] = field(default_factory=list)
    unread: bytes = b""

    def __enter__(self) -> Launch:
        return self

    def __exit__(self, *_: object) -> None:
        with self.process:  # closes the pipes
            self.process.terminate()
            try:
                self.process.wait(DEADLINE_S)
            except subprocess.TimeoutExpired:
                self.process.kill()

    def wait_for(self, count: int, marker: str) -> list[str]:
        """Reads until ``count`` lines contain the marker; returns what follows it in each."""
        deadline = time.monotonic() + self.timeout_s
        while True:
            found = [line.split(marker, 1)[1] for line in self.lines if marker in line]
            if len(found) >= count:
                return found
            left = max(0, deadline - time.monotonic())
            ready, _, _ = select.select([self.process.stdout], [], [], left)
            assert ready, f"no {marker!r} in time; so far: {self.lines}"
            data = os.read(self.process.stdout.fileno(), 65536)
            assert data, f"output ended without {marker!r}: {self.lines}; {self.end()[1]}"
            *whole, self.unread = (self.unread + data).split(b"\n")
            self.lines += [line.decode() for line in whole]

    def rank_pids(self, size: int) -> list[int]:
        """Waits until every rank has printed ``pid <number>``; returns them by rank."""
        self.wait_for(size, "pid ")
        return [int(self.wait_for(1, f"[{rank}] pid ")[0]) for rank in range(size)]

    def wait_for_file(self, path: Path) -> str:
        """Returns the file's text once it exists. Fails if the job exits first."""
        wait_until(
            lambda: path.exists() or self.process.poll() is not None, path.name, self.timeout_s
        )
        assert path.exists(), self.finish().output
        return path.read_text()

    def finish(self, input: bytes | None = None) -> JobResult:
        """Waits for the launcher to exit. The result omits the lines that were already read."""
        try:
            out, err = self.process.communicate(input, self.timeout_s)
        except subprocess.TimeoutExpired as error:
            rest = self.unread + (error.stdout or b"") + (error.stderr or b"")
            output = "\n".join([*self.lines, rest.decode(errors="replace")])
            raise AssertionError(f"the job timed out after {self.timeout_s} s:\n{output}") from None
        stdout = (self.unread + (out or b"")).decode()
        if self.process.stderr is None:  # communicate() has checked only the rest of the output
            check_stderr(self.process.returncode, "\n".join(self.lines))
        self.lines += stdout.splitlines()
        self.unread = b""
        return JobResult(self.process.returncode, stdout, (err or b"").decode())

    def end(self) -> tuple[int, str]:
        """Returns the exit code and the stderr of ``finish``. ``lines`` has the whole stdout."""
        result = self.finish()
        return result.exit_code, result.stderr


def start(
    *argv: object,
    python: str = sys.executable,
    wrapper: Sequence[str] = (),
    env: Mapping[str, str | None] | None = None,
    timeout_s: float = JOB_TIMEOUT_S,
    **popen_options: Any,
) -> Launch:
    """Starts ``WRAPPER PYTHON -m hora.launch ARGV``, by default with one thread per rank.

    The job inherits no variable of hora or of a launcher. In ``env``, None removes a variable.
    """
    options = {
        "env": job_environment(env or {}),
        "stdin": subprocess.DEVNULL,
        "stdout": subprocess.PIPE,
        "stderr": subprocess.PIPE,
        "bufsize": 0,
    }
    command = [*wrapper, python, *HORARUN[1:], *map(str, argv)]
    return Launch(subprocess.Popen(command, **options | popen_options), timeout_s)


def run(*argv: object, check: bool = True, **options: Any) -> JobResult:
    """Runs a job with the arguments of ``start``. With ``check``, the job must succeed."""
    with start(*argv, **options) as job:
        result = job.finish()
    assert not check or result.exit_code == 0, f"exit code {result.exit_code}:\n{result.output}"
    return result


def run_forked(
    options: Sequence[object], script: Sequence[object], modules: Sequence[str] = (), **more: Any
) -> JobResult:
    """Calls ``run`` for ``horarun OPTIONS python SCRIPT`` on a fork server, with merged output."""
    python = forked_python(*modules)
    return run(*options, sys.executable, *script, python=python, stderr=subprocess.STDOUT, **more)


def wait_until_gone(pids: list[int]) -> None:
    """Fails unless every process exits before the deadline."""
    deadline = time.monotonic() + DEADLINE_S
    for pid in pids:
        try:
            watch = pidfd_open(pid)
        except ProcessLookupError:
            continue
        try:
            ready, _, _ = select.select([watch], [], [], max(0, deadline - time.monotonic()))
            assert ready, f"process {pid} is still running"
        finally:
            os.close(watch)


def launcher_processes(outer: int) -> list[int]:
    """Returns the pids of the supervisor and of its child, which runs the job."""
    children = Path(f"/proc/{outer}/task/{outer}/children").read_text().split()
    return [outer, *map(int, children)]
