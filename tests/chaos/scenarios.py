"""Fault injection scenarios for elastic jobs. Each runs one job with faults derived from a seed.

A scenario returns the injected faults with the longest training pause of each. It raises
AssertionError if a sample was lost or counted twice.
"""

from __future__ import annotations

import json
import os
import random
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

sys.path.insert(0, str(Path(__file__).parents[1] / "python"))

import hora
from fault_report import Fault
from repeated_faults import RepeatedFaults
from support.jobs.launched import HORARUN
from support.network.hosts import DROP_PACKETS_TO, Hosts
from support.network.hosts import unavailable_reason as hosts_skip_reason
from support.recovery import checksum_job

TIMEOUT_S = 120.0
HOST_LOSS_TIMEOUT_S = 20.0  # ten heartbeats plus a margin
SAMPLES = 64  # per epoch of bitwise_rank.py, which runs four epochs with four per rank and step
_KINDS = ("kill", "exit", "raise", "stop")
_OPTIONS = ("--no-prefix", "--min-np", "1", "--heartbeat", "1", "--start-timeout", "10")


class Scenario(NamedTuple):
    """A scenario. ``skip_reason`` is empty if this machine can run it."""

    run: Callable[[int, int, Path], list[Fault]]  # seed, ranks, folder
    skip_reason: str


class FaultAfterLastStepError(Exception):
    """A rank failed after the others had finished, which the launcher reports as a failure."""


def run_job(
    folder: Path,
    command: Sequence[str],
    allow_late_fault: bool = False,
    timeout_s: float = TIMEOUT_S,
) -> str:
    """Runs a job, saves its output and returns stdout.

    ``allow_late_fault`` means that a fault may occur after the last step.
    """
    result = subprocess.run(
        command,
        env={**os.environ, "OMP_NUM_THREADS": "1"},
        capture_output=True,
        text=True,
        timeout=timeout_s,
        check=False,
    )
    (folder / "output").write_text(f"{result.stdout}\n{result.stderr}")
    if allow_late_fault and result.returncode and ": exit 0" in result.stderr:
        raise FaultAfterLastStepError(result.stdout)
    assert result.returncode == 0, result.stderr
    return result.stdout


def horarun(*argv: str) -> list[str]:
    return [*HORARUN, *_OPTIONS, *argv]


def longest_pause(output: str, size: int) -> float:
    """Checks that every sample was counted once and returns the longest pause of any rank."""
    return max(
        float(report["pause"]) for report in checksum_job.check(output, list(range(size)), size)
    )


# --- ranks --------------------------------------------------------------------------------------


def random_faults(seed: int, size: int) -> dict[str, str]:
    """Returns one to three faults: in a step, during recovery, or in a replacement process."""
    rng = random.Random(seed)
    faults = {f"{rng.randrange(size)} {rng.randrange(1, 18)}": rng.choice(_KINDS)}
    while rng.random() < 0.4 and len(faults) < min(3, size - 1):  # one must survive
        point = rng.choice(["restores", "regroups", str(rng.randrange(1, 18))])
        slot = rng.randrange(size)
        earlier = [key.split()[1] for key in faults if key.startswith(f"{slot} ")]
        # A third failure leaves the slot empty, and a process fails in at most one recovery.
        if len(earlier) < 2 and all(map(str.isdigit, earlier)):
            faults[f"{slot} {point}"] = rng.choice(_KINDS)
    # The job runs until all faults have fired, and only a survivor reaches the recovery points.
    killed = {key.split()[0] for key in faults if key.split()[1].isdigit()}
    return {
        key: action
        for key, action in faults.items()
        if key.split()[1].isdigit() or key.split()[0] not in killed
    }


def label(faults: Mapping[str, str]) -> str:
    kinds = sorted(set(faults.values()))
    return kinds[0] if len(kinds) == 1 else "multiple"


def rank_faults(seed: int, size: int, folder: Path) -> list[Fault]:
    """Kills or stops ranks, or makes them exit or raise."""
    faults = random_faults(seed, size)
    command = horarun("-np", str(size), *checksum_job.program(folder, size, faults))
    return [Fault(label(faults), longest_pause(run_job(folder, command), size))]


# --- repeated faults ----------------------------------------------------------------------------

BACKENDS = {"shm": "tcp", "tcp": "flat-tcp", "gloo": "flat-gloo"}  # by transport


def repeated_faults(
    seed: int, size: int, folder: Path, transport: str, count: int = 40
) -> list[Fault]:
    """Injects many faults into one job, most of them during an operation."""
    return RepeatedFaults(horarun("--backend", BACKENDS[transport]), size, seed, folder).run(count)


def cpu_contention(seed: int, size: int, folder: Path) -> list[Fault]:
    """Injects faults alongside eight busy processes. A slow rank must not be considered lost."""
    busy_processes = [subprocess.Popen(["sh", "-c", "while :; do :; done"]) for _ in range(8)]
    try:
        return repeated_faults(seed, size, folder, "shm", count=5)
    finally:
        for process in busy_processes:
            process.kill()
            process.wait()


# --- memory -------------------------------------------------------------------------------------

_FILL_SHM = 'mount -t tmpfs -o size=64k none /dev/shm && exec "$@"'


def full_shm(seed: int, size: int, folder: Path) -> list[Fault]:
    """Injects rank faults while /dev/shm is full."""
    faults = random_faults(seed, size)
    command = horarun("-np", str(size), *checksum_job.program(folder, size, faults))
    output = run_job(folder, ["unshare", "--mount", "sh", "-c", _FILL_SHM, "sh", *command])
    return [Fault(label(faults), longest_pause(output, size))]


def memory_leaks(seed: int, size: int, folder: Path) -> list[Fault]:
    """Checks that a rank and the launcher grow less than 1 MiB over 1,000 kills. Takes minutes."""
    program = (sys.executable, str(Path(__file__).with_name("memory_leak_rank.py")), str(folder))
    transport = ("shm", "tcp")[seed % 2]
    options = ("-np", str(size), "--min-np", str(size), "--backend", BACKENDS[transport])
    output = run_job(folder, horarun(*options, *program, str(size)), timeout_s=10 * TIMEOUT_S)
    rank, launcher = map(int, output.split())
    print(f"chaos: 1,000 kills over {transport}: rank grew {rank} KiB, launcher {launcher} KiB")
    assert max(rank, launcher) < 1024, "memory has leaked"
    return []


# --- system calls -------------------------------------------------------------------------------

# System call, a realistic errno for it, and about how often a rank calls it.
_SYSCALLS = (
    ("socket", "EMFILE", 8), ("connect", "ECONNREFUSED", 8), ("sendmsg", "ENOBUFS", 30),
    ("recvmsg", "ENOMEM", 12), ("memfd_create", "ENFILE", 3), ("fallocate", "ENOSPC", 3),
    ("ftruncate", "EIO", 3), ("clone3", "EAGAIN", 4), ("poll", "ENOMEM", 20),
    ("sendto", "ENOBUFS", 8), ("mmap", "ENOMEM", 400), ("openat", "EMFILE", 400),
    ("futex", "EINTR", 40),
)  # fmt: skip
# Wraps only the first process of the slot; a replacement would fail in the same way.
_WRAP_FIRST_PROCESS = """
if [ "$RANK" = "$1" ] && mkdir "$2" 2>/dev/null; then shift 2; exec "$@"; fi
while [ "$1" != -- ]; do shift; done; shift; exec "$@"
"""


def run_with_strace(
    folder: Path, size: int, rank: int, inject: str, transport: str = "shm"
) -> float:
    """Runs a job with a strace injection into one rank and returns the longest pause."""
    call = inject.partition(":")[0]
    trace = ("strace", "-D", "-f", "-qqq", "-o", "/dev/null", "-e", f"trace={call}", "-e")
    return run_wrapped(folder, size, rank, (*trace, f"inject={inject}"), transport)


def run_wrapped(
    folder: Path, size: int, rank: int, wrapper: Sequence[str], transport: str
) -> float:
    """Starts one rank under ``wrapper`` and returns the longest pause. No other rank may fail."""
    argv = (*wrapper, "--", *checksum_job.program(folder, size, {}))
    slot = ("sh", "-c", _WRAP_FIRST_PROCESS, "sh", str(rank), str(folder / "traced"))
    command = horarun("-np", str(size), "--backend", BACKENDS[transport], *slot, *argv)
    try:
        pause = longest_pause(run_job(folder, command, allow_late_fault=True), size)
    except FaultAfterLastStepError as error:
        lines = [text for text in str(error).splitlines() if json.loads(text)["slot"] != rank]
        others = checksum_job.check("\n".join(lines), sorted({*range(size)} - {rank}), size)
        pause = max(report["pause"] for report in others)
    failed = re.findall(r"^hora: rank (\d+) \(pid", (folder / "output").read_text(), re.MULTILINE)
    assert set(failed) <= {str(rank)}, f"ranks {failed} have failed"
    return pause


def syscall_errors(seed: int, size: int, folder: Path) -> list[Fault]:
    """Makes the n-th call of a random system call fail in one rank."""
    rng = random.Random(seed)
    call, error, max_calls = rng.choice(_SYSCALLS)
    inject = f"{call}:error={error}:when={rng.randint(1, max_calls)}"
    transport = rng.choice(["shm", "tcp"])
    return [Fault(error, run_with_strace(folder, size, rng.randrange(size), inject, transport))]


def syscall_kills(seed: int, size: int, folder: Path) -> list[Fault]:
    """Kills a rank in a system call, such as one of rendezvous, handshake or memory setup."""
    rng = random.Random(seed)
    call, _, max_calls = rng.choice(_SYSCALLS)
    inject = f"{call}:signal=KILL:when={rng.randint(1, max_calls)}"
    transports = [transport for transport in BACKENDS if not SCENARIOS[transport].skip_reason]
    pause = run_with_strace(folder, size, rng.randrange(size), inject, rng.choice(transports))
    return [Fault("kill", pause)] if "SIGKILL" in (folder / "output").read_text() else []


# --- allocations --------------------------------------------------------------------------------

ALLOCATIONS = 3200  # about the number that the core makes in a run of ``checksum_job``


def build_allocation_library(folder: Path) -> Path:
    """Builds the preload library that makes an allocation fail."""
    source = Path(__file__).with_name("failing_allocation.cc")
    library = folder / "failing_allocation.so"
    subprocess.run(["c++", "-std=c++20", "-shared", "-fPIC", source, "-o", library], check=True)
    return library


def failing_allocation_wrapper(library: Path, nth: int) -> tuple[str, ...]:
    """Returns a ``run_wrapped`` wrapper that fails the ``nth`` allocation."""
    return "env", f"LD_PRELOAD={library}", f"FAILING_ALLOCATION={nth}", "env"


def allocation_failures(seed: int, size: int, folder: Path) -> list[Fault]:
    """Makes the n-th allocation of one rank's core fail, on any thread."""
    rng = random.Random(seed)
    wrapper = failing_allocation_wrapper(
        build_allocation_library(folder), rng.randint(1, ALLOCATIONS)
    )
    pause = run_wrapped(folder, size, rng.randrange(size), wrapper, rng.choice(["shm", "tcp"]))
    has_failed = "injected allocation failure" in (folder / "output").read_text()
    return [Fault("bad_alloc", pause)] if has_failed else []


# --- hosts --------------------------------------------------------------------------------------

_NETWORK_FAULTS = {
    "link down": ("run ip link set eth0 down", 2),
    "one way": (f"run {DROP_PACKETS_TO.format(1)}", 2),
    "link flap": ("run sh -c 'ip link set eth0 down; sleep 1; ip link set eth0 up'", 4),
}


def host_loss(seed: int, size: int, folder: Path) -> list[Fault]:
    """Disconnects the second of two hosts, permanently or briefly. The first host continues."""
    rng = random.Random(seed)
    kind = rng.choice(list(_NETWORK_FAULTS))
    action, survivors = _NETWORK_FAULTS[kind]
    faults = {f"{rng.choice([2, 3])} {rng.randrange(1, 18)}": action}
    with tempfile.TemporaryDirectory() as keys, Hosts(2, Path(keys)) as cluster:
        argv = ("-H", "h1:2,h2:2", *checksum_job.program(folder, survivors, faults))
        command = cluster.horarun(*_OPTIONS, *argv)
        try:
            pause = longest_pause(run_job(folder, cluster.command("h1", *command)), survivors)
            deadline = time.monotonic() + HOST_LOSS_TIMEOUT_S
            while remaining := cluster.processes("h2"):  # the launcher cannot stop them
                assert time.monotonic() < deadline, f"still running on the lost host: {remaining}"
                time.sleep(0.05)
        finally:
            for state in ("down", "up"):  # otherwise its sshd keeps waiting for the client
                cluster.set_link("h2", state)
        return [Fault(kind, pause)]


# --- bitwise equality ---------------------------------------------------------------------------


def bitwise(seed: int, size: int, folder: Path) -> list[Fault]:
    """Kills training ranks and checks that the result is bit-identical to a run without faults."""
    rng = random.Random(seed)
    program = [sys.executable, str(Path(__file__).with_name("bitwise_rank.py")), str(folder)]
    command = horarun("-np", str(size), "--min-np", str(size), *program)
    reference = run_job(folder, command).split()
    killed = {f"{rng.randrange(size)}.{rng.randrange(SAMPLES // size)}" for _ in range(3)}
    for point in killed:
        (folder / point).touch()
    digests = run_job(folder, command).split()
    assert not [point for point in killed if (folder / point).exists()], killed
    assert len({*reference[::2], *digests[::2]}) == 1, (reference, digests)
    return [Fault("kill", max(map(float, digests[1::2])))]


_NO_STRACE = "" if shutil.which("strace") else "strace is not installed"
_NO_GLOO = "" if Path(hora.__file__).with_name("hora_gloo.so").exists() else "Gloo is not built"
SCENARIOS = {
    "shm": Scenario(partial(repeated_faults, transport="shm"), ""),
    "tcp": Scenario(partial(repeated_faults, transport="tcp"), ""),
    "gloo": Scenario(partial(repeated_faults, transport="gloo"), _NO_GLOO),
    "cpu-contention": Scenario(cpu_contention, ""),
    "syscall-kills": Scenario(syscall_kills, _NO_STRACE),
    "rank-faults": Scenario(rank_faults, ""),
    "full-shm": Scenario(full_shm, "" if os.geteuid() == 0 else "needs root"),
    "memory-leaks": Scenario(memory_leaks, ""),
    "syscall-errors": Scenario(syscall_errors, _NO_STRACE),
    "allocation-failures": Scenario(
        allocation_failures, "" if shutil.which("c++") else "needs a C++ compiler"
    ),
    "host-loss": Scenario(host_loss, hosts_skip_reason()),
    "bitwise": Scenario(bitwise, ""),
}
