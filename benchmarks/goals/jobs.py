"""Starts groups of ranks and calls functions on them. Between calls, the ranks sleep."""

from __future__ import annotations

import os
import secrets
import shlex
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from multiprocessing.connection import Connection, wait
from pathlib import Path
from typing import Any

from benchmarks.cluster import many_cores
from benchmarks.cluster.network import Network, unavailable_reason
from benchmarks.cluster.ranks import TIMEOUT_S, JobError, Ranks, fork_ranks
from benchmarks.goals import peers, worker
from benchmarks.goals.results import ROOT

SERVER_PORT = 29_750
HOROVOD_CYCLE_MS = 1  # Horovod's default
QUIET = {"HORA_LOG_LEVEL": "error"}  # every job on emulated hosts would describe its start
# In a training step, all libraries have these variables. glibc would otherwise return the step's
# freed memory to the system, and the number of page faults would differ between libraries and runs.
KEEP_FREED_MEMORY = (
    ("MALLOC_TRIM_THRESHOLD_", "4000000000"),
    ("MALLOC_MMAP_THRESHOLD_", "1000000000"),
)
WORKER = ("-c", "from benchmarks.goals.worker import main; main()")
# Takes the place of ssh. Launchers put options before and after the host.
_SSH = """#!/bin/sh
host=
while :; do
  case $1 in
    -[iop]) shift 2;;
    -*) shift;;
    *) [ -n "$host" ] && break; host=${{1:?}}; shift;;
  esac
done
case $host in
{cases}
esac
echo "ssh: $host is not an emulated host" >&2
exit 255
"""


@dataclass(frozen=True)
class Link:
    """The connection between two emulated hosts."""

    mbit: int = 0  # per second; 0 means unlimited


@dataclass(frozen=True)
class JobSpec:
    """How a job starts. Equal specifications share one running job."""

    variables: tuple[tuple[str, str], ...] = ()
    link: Link | None = None  # if set, the ranks are on two hosts, each with half of the cores
    ranks: tuple[int, ...] = (1, 1)  # on each host; without a link, all of them share this host
    servers: int = 0  # parameter servers; with a link, at most one per host
    shares_cores: bool = False  # whether each of those hosts may use all cores
    mpi: str = ""  # the MPI implementation that the ranks use in place of hora
    is_horovod: bool = False  # whether the ranks use the real Horovod in place of hora
    python: str = ""  # the interpreter, if not this one; with a link, horarun then starts the ranks
    packages: tuple[str, ...] = ()  # the peers that the ranks import
    label: str = ""  # gives a variant processes of its own


class SuspendedRanks(Ranks):
    """Ranks that are stopped between calls.

    Horovod's background thread exchanges messages every millisecond, also while it has no work.
    That would take cores and bandwidth from the library that is being measured.
    """

    def __init__(self) -> None:
        super().__init__()
        self._pids: list[int] = []

    def call_on(self, ranks: Iterable[int], function: Callable[..., Any], *args: Any) -> list[Any]:
        self._pids = self._pids or super().call_on(range(len(self.connections)), os.getpid)
        self._signal(signal.SIGCONT)
        results = super().call_on(ranks, function, *args)
        self._signal(signal.SIGSTOP)
        return results

    def disconnect(self) -> None:
        self._signal(signal.SIGCONT)
        self._pids = []
        super().disconnect()

    def _signal(self, number: int) -> None:
        for pid in self._pids:
            with suppress(ProcessLookupError):
                os.kill(pid, number)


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
            job = self._start_on_hosts(spec) if spec.link else self._start(spec)
            job.call(worker.init, "mpi" if spec.mpi else "horovod" if spec.is_horovod else "hora")
            self._jobs[spec] = job
        return self._jobs[spec]

    def _start(self, spec: JobSpec) -> Ranks:
        ranks = SuspendedRanks() if spec.is_horovod else Ranks()
        return self.enter_context(_launch(_command(spec), sum(spec.ranks), ranks))

    def _start_on_hosts(self, spec: JobSpec) -> Ranks:
        require_hosts()
        link = spec.link
        network = Network(2)
        self.enter_context(network)
        if link.mbit:
            self.enter_context(network.limited(link.mbit))
        if spec.is_horovod:
            return self.enter_context(launch_horovod(network, divides_cores=not spec.shares_cores))
        if spec.python:
            on_h1 = self.enter_context(login_shell(network, divides_cores=not spec.shares_cores))
            hosts = "--hosts=h1:{},h2:{}".format(*spec.ranks)
            command = [*on_h1, *_command(spec, hosts, "--log-level=error")]
            return self.enter_context(_launch(command, sum(spec.ranks), Ranks()))
        variables = QUIET | dict(spec.variables)
        if spec.servers:
            variables |= self._start_servers(network, spec)
        ranks = fork_ranks(network, spec.ranks, variables, divides_cores=not spec.shares_cores)
        return self.enter_context(ranks)

    def _start_servers(self, network: Network, spec: JobSpec) -> dict[str, str]:
        """Starts each parameter server on its own host, and returns the variables for the ranks."""
        secret = self.enter_context(tempfile.NamedTemporaryFile("w"))  # noqa: SIM115
        print(secrets.token_hex(32), file=secret, flush=True)
        variables = dict(spec.variables, HORA_SECRET_FILE=secret.name)
        addresses = []
        for host in network.names[: spec.servers]:
            addresses.append(f"{network.address(host)}:{SERVER_PORT}")
            program = [sys.executable, "-m", "hora.cli", "server", "--listen", addresses[-1]]
            prefix = ["taskset", "-c", ",".join(map(str, network.cores(host)))]
            prefix += ["env", *map("=".join, variables.items())]
            command = network.command(host, *prefix, *program)
            self.callback(_terminate, subprocess.Popen(command, stdout=subprocess.DEVNULL))
        return variables | {"HORA_SERVERS": ",".join(addresses)}


def _command(spec: JobSpec, *horarun_options: str) -> list[str]:
    python = spec.python or sys.executable
    if spec.is_horovod:  # unbound, the spinning background threads of two ranks may share a core
        command = _horovod_command("-bind-to", "core", "-n", str(sum(spec.ranks)))
        return ["env", *map("=".join, spec.variables), *command]
    if spec.mpi:
        return [*peers.mpiexec(spec.mpi), "-n", str(sum(spec.ranks)), python, *WORKER]
    variables = [f"PYTHONPATH={peers.python_path(*spec.packages)}", "GLOO_SOCKET_IFNAME=lo"]
    variables += map("=".join, spec.variables)
    horarun = [python, "-m", "hora.launch", "--no-prefix", f"-np={sum(spec.ranks)}"]
    horarun += [f"--servers={spec.servers}"] if spec.servers else []
    return ["env", *variables, *horarun, *horarun_options, python, *WORKER]


def _horovod_command(*mpiexec_options: str, cores: int = 0, ranks: int = 1) -> list[str]:
    prefix = peers.install_horovod()
    variables = [f"PYTHONPATH={ROOT}", "OMP_NUM_THREADS=1", peers.HOROVOD_WARNINGS]
    if cores:
        variables += [peers.preload("many_cores", "sleeping_poll")]
        variables += map("=".join, many_cores.variables(cores).items())
        variables += [f"HOROVOD_CYCLE_TIME={HOROVOD_CYCLE_MS * many_cores.slowdown(ranks * cores)}"]
    mpiexec = [f"{prefix}/bin/mpiexec", *mpiexec_options]
    return ["env", *variables, *mpiexec, f"{prefix}/bin/python", *WORKER]


@contextmanager
def login_shell(network: Network, *, divides_cores: bool = False) -> Iterator[list[str]]:
    """Yields the start of a command that runs a launcher on h1. Variables may follow it.

    The launcher finds an ``ssh`` that enters the hosts directly.
    """

    def enter(host: str, *argv: str) -> list[str]:
        cores = network.cores(host) if divides_cores else os.sched_getaffinity(0)
        return network.command(host, "taskset", "-c", ",".join(map(str, cores)), *argv)

    cases = (f'{x}) exec {shlex.join(enter(x, "sh", "-c"))} "$*";;' for x in network.names)
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "ssh").write_text(_SSH.format(cases="\n".join(cases)))
        Path(folder, "ssh").chmod(0o700)
        path = [folder, os.environ["PATH"]]
        variables = [f"PATH={os.pathsep.join(path)}", f"HYDRA_LAUNCHER_EXEC={folder}/ssh"]
        yield enter("h1", "env", *variables, "HYDRA_LAUNCHER=ssh")


@contextmanager
def launch_horovod(
    network: Network,
    variables: Iterable[tuple[str, str]] = (),
    *,
    ranks_per_host: int = 1,
    divides_cores: bool = False,
    cores: int = 0,
) -> Iterator[Ranks]:
    """Yields ranks on each host, which have the interpreter of the real Horovod.

    If ``cores`` is not 0, each rank has that many emulated cores.
    """
    size = ranks_per_host * len(network.names)
    hosts = ",".join(f"{name}:{ranks_per_host}" for name in network.names)
    command = [*peers.horovod_variables(), *map("=".join, variables)]
    command += _horovod_command("-hosts", hosts, "-n", str(size), cores=cores, ranks=size)
    with (
        login_shell(network, divides_cores=divides_cores) as on_h1,
        _launch([*on_h1, *command], size, SuspendedRanks()) as ranks,
    ):
        yield ranks


@contextmanager
def launch_mpi(network: Network, name: str) -> Iterator[Ranks]:
    """Yields one rank on each host, which uses the library ``name`` of ``peers.NETWORK_MPI``."""
    prefix = peers.install_network_mpi()
    hosts = network.names
    variables = [*peers.NETWORK_MPI[name], peers.preload("sleeping_poll")]
    variables += [f"LD_LIBRARY_PATH={prefix}/lib", f"PYTHONPATH={peers.python_path('mpi4py')}"]
    mpiexec = [f"{prefix}/bin/mpiexec", "--allow-run-as-root", "--bind-to", "none"]
    mpiexec += ["--prtemca", "plm_ssh_no_tree_spawn", "1"]
    mpiexec += ["--host", ",".join(hosts), "-n", str(len(hosts))]
    command = [*mpiexec, "env", *variables, sys.executable, *WORKER]
    with login_shell(network) as on_h1, _launch([*on_h1, *command], len(hosts), Ranks()) as ranks:
        yield ranks


@contextmanager
def launch_parent(python: str, *variables: str) -> Iterator[Ranks]:
    """Yields a process of another interpreter, for the argument ``parent`` of ``fork_ranks``."""
    command = ["env", f"PYTHONPATH={peers.python_path()}", *variables, python, *WORKER]
    with _launch(command, 1, Ranks()) as parent:
        yield parent


@contextmanager
def _launch(command: list[str], size: int, ranks: Ranks) -> Iterator[Ranks]:
    """Connects ``ranks`` to those of a launcher, which writes to this process's standard error."""
    with tempfile.TemporaryDirectory() as folder, socket.socket(socket.AF_UNIX) as listener:
        listener.bind(f"{folder}/driver")
        listener.listen()
        argv = [*command, f"{folder}/driver"]
        launcher = subprocess.Popen(argv, stdin=subprocess.DEVNULL, stdout=sys.stderr)
        try:
            deadline = time.monotonic() + TIMEOUT_S
            while len(ranks.connections) < size:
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


def built_program(path: str, target: str) -> Path:
    """Returns a program below build/. Raises ``peers.UnavailableError`` if it is not built."""
    if not (ROOT / "build" / path).exists():
        raise peers.UnavailableError(f"build/{path} does not exist; `make {target}` builds it")
    return ROOT / "build" / path


def run_program(*command: str | Path, timeout_s: float = 3 * TIMEOUT_S) -> str:
    """Runs a program to its end and returns its standard output."""
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as program:
        try:
            output, _ = program.communicate(timeout=timeout_s)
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
