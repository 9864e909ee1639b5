"""Starts groups of ranks and calls functions on them. Between calls, the ranks sleep."""

from __future__ import annotations

import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from multiprocessing.connection import Connection, wait
from pathlib import Path

from benchmarks.cluster.network import Network, unavailable_reason
from benchmarks.cluster.ranks import TIMEOUT_S, JobError, Ranks, fork_ranks
from benchmarks.goals import peers, worker

RANKS = 2
QUIET = {"HORA_LOG_LEVEL": "error"}  # every job on emulated hosts would describe its start
WORKER = ("-c", "from benchmarks.goals.worker import main; main()")


@dataclass(frozen=True)
class Link:
    """The connection between two emulated hosts."""

    interfaces: int = 1
    delay_ms: float = 0  # one way
    mbit: int = 0  # per second and interface; 0 means unlimited


@dataclass(frozen=True)
class JobSpec:
    """How a job of two ranks starts. Equal specifications share one running job."""

    variables: tuple[tuple[str, str], ...] = ()
    link: Link | None = None  # if set, each rank has a host of its own, with half of the cores
    shares_cores: bool = False  # whether each of those hosts may use all cores
    mpi: str = ""  # the MPI implementation that the ranks use in place of hora
    python: str = ""  # the interpreter, if not this one
    packages: tuple[str, ...] = ()  # the peers that the ranks import


def require_hosts() -> None:
    """Raises ``peers.UnavailableError`` if this machine cannot emulate hosts."""
    if reason := unavailable_reason():
        raise peers.UnavailableError(reason)


class JobPool(ExitStack):
    """Context manager that starts each job on first use, and stops all of them on exit."""

    def __init__(self) -> None:
        super().__init__()
        self._jobs: dict[JobSpec, Ranks] = {}

    def get(self, spec: JobSpec) -> Ranks:
        """Returns a running job. Raises ``JobError`` or ``peers.UnavailableError``."""
        if spec not in self._jobs or not self._jobs[spec].connections:
            job = self._fork(spec) if spec.link else self.enter_context(_launch(_command(spec)))
            job.call(worker.init, "mpi" if spec.mpi else "hora")
            self._jobs[spec] = job
        return self._jobs[spec]

    def _fork(self, spec: JobSpec) -> Ranks:
        require_hosts()
        link = spec.link
        network = Network(RANKS, interfaces=link.interfaces, delay_ms=link.delay_ms)
        self.enter_context(network)
        if link.mbit:
            self.enter_context(network.limited(link.mbit))
        variables = {"GLOO_SOCKET_IFNAME": ",".join(network.interfaces)}
        variables |= QUIET | dict(spec.variables)
        ranks = fork_ranks(network, [1] * RANKS, variables, divides_cores=not spec.shares_cores)
        return self.enter_context(ranks)


def _command(spec: JobSpec) -> list[str]:
    python = spec.python or sys.executable
    if spec.mpi:
        return [*peers.mpiexec(spec.mpi), "-n", str(RANKS), python, *WORKER]
    variables = [f"PYTHONPATH={peers.python_path(*spec.packages)}", "GLOO_SOCKET_IFNAME=lo"]
    variables += map("=".join, spec.variables)
    horarun = [python, "-m", "hora.launch", "--no-prefix", f"-np={RANKS}"]
    return ["env", *variables, *horarun, python, *WORKER]


@contextmanager
def _launch(command: Sequence[str]) -> Iterator[Ranks]:
    """Yields the ranks of a launcher, which writes to this process's standard error."""
    ranks = Ranks()
    with tempfile.TemporaryDirectory() as folder, socket.socket(socket.AF_UNIX) as listener:
        listener.bind(f"{folder}/driver")
        listener.listen(RANKS)
        argv = [*command, f"{folder}/driver"]
        launcher = subprocess.Popen(argv, stdin=subprocess.DEVNULL, stdout=sys.stderr)
        try:
            deadline = time.monotonic() + TIMEOUT_S
            while len(ranks.connections) < RANKS:
                if wait([listener], timeout=0.1):
                    ranks.connections.append(Connection(listener.accept()[0].detach()))
                elif launcher.poll() is not None:
                    raise JobError("the launcher exited before all ranks had started")
                elif time.monotonic() > deadline:
                    raise JobError(f"the ranks did not start within {TIMEOUT_S} s")
            yield ranks
            ranks.disconnect()
            with suppress(subprocess.TimeoutExpired):
                launcher.wait(10)
        finally:
            ranks.disconnect()
            _terminate(launcher)


def run_program(*command: str | Path) -> str:
    """Runs a program to its end and returns its standard output."""
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as program:
        try:
            output, _ = program.communicate(timeout=3 * TIMEOUT_S)
        except subprocess.TimeoutExpired as error:
            raise JobError(f"timed out after {error.timeout:.0f} s") from error
        finally:
            _terminate(program)
    if program.returncode:
        raise JobError(f"the program exited with status {program.returncode}")
    return output.decode()


def _terminate(process: subprocess.Popen[bytes]) -> None:
    """Ends a launcher that is still running, after giving it time to end its ranks."""
    process.terminate()
    try:
        process.wait(15)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()
