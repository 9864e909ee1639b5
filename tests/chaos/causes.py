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

sys.path.insert(0, str(Path(__file__).parents[1] / "python" / "integration"))

import hora
import ledger
from hosts import LOSE_WAY, Hosts
from hosts import why_impossible as why_no_hosts
from storm import Storm
from table import Fault

LIMIT_S = 120.0
SILENCE_S = 20.0  # ten heartbeats plus a margin
SAMPLES = 64  # per epoch of learning.py, which runs four epochs with four per rank and step
_KINDS = ("kill", "exit", "raise", "stop")
_OPTIONS = ("--no-prefix", "--min-np", "1", "--heartbeat", "1", "--start-timeout", "10")


class Cause(NamedTuple):
    """A scenario. ``skip_reason`` is empty if this machine can run it."""

    run: Callable[[int, int, Path], list[Fault]]  # seed, ranks, folder
    skip_reason: str


class TooLateError(Exception):
    """A rank failed after the others had finished, which the launcher reports as a failure."""


def run_job(
    folder: Path, line: Sequence[str], too_late: bool = False, limit_s: float = LIMIT_S
) -> str:
    """Runs a job, saves its output and returns stdout.

    ``too_late`` means that a fault may occur after the last step.
    """
    result = subprocess.run(
        line, env={**os.environ, "OMP_NUM_THREADS": "1"}, capture_output=True, text=True,
        timeout=limit_s, check=False,
    )  # fmt: skip
    (folder / "output").write_text(f"{result.stdout}\n{result.stderr}")
    if too_late and result.returncode and ": exit 0" in result.stderr:
        raise TooLateError(result.stdout)
    assert result.returncode == 0, result.stderr
    return result.stdout


def horarun(*argv: str) -> list[str]:
    return [sys.executable, "-m", "hora.launch", *_OPTIONS, *argv]


def longest_pause(output: str, size: int) -> float:
    """Checks that every sample was counted once and returns the longest pause of any rank."""
    return max(float(one["pause"]) for one in ledger.check(output, list(range(size)), size))


# --- ranks --------------------------------------------------------------------------------------


def random_faults(seed: int, size: int) -> dict[str, str]:
    """Returns one to three faults: in a step, during recovery, or in a replacement process."""
    rng = random.Random(seed)
    faults = {f"{rng.randrange(size)} {rng.randrange(1, 18)}": rng.choice(_KINDS)}
    while rng.random() < 0.4 and len(faults) < min(3, size - 1):  # one must survive
        point = rng.choice(["restores", "regroups", str(rng.randrange(1, 18))])
        slot = rng.randrange(size)
        earlier = [one.split()[1] for one in faults if one.startswith(f"{slot} ")]
        # A third failure leaves the slot empty, and a process fails in at most one recovery.
        if len(earlier) < 2 and all(map(str.isdigit, earlier)):
            faults[f"{slot} {point}"] = rng.choice(_KINDS)
    # The job runs until all faults have fired, and only a survivor reaches the recovery points.
    killed = {one.split()[0] for one in faults if one.split()[1].isdigit()}
    return {one: action for one, action in faults.items() if one.split()[1].isdigit() or
            one.split()[0] not in killed}  # fmt: skip


def label(faults: Mapping[str, str]) -> str:
    kinds = sorted(set(faults.values()))
    return kinds[0] if len(kinds) == 1 else "several"


def ranks(seed: int, size: int, folder: Path) -> list[Fault]:
    """Kills or stops ranks, or makes them exit or raise."""
    faults = random_faults(seed, size)
    line = horarun("-np", str(size), *ledger.program(folder, size, faults))
    return [Fault(label(faults), longest_pause(run_job(folder, line), size))]


# --- storms -------------------------------------------------------------------------------------

BACKENDS = {"shm": "tcp", "tcp": "flat-tcp", "gloo": "flat-gloo"}  # by transport


def storm(seed: int, size: int, folder: Path, transport: str, count: int = 40) -> list[Fault]:
    """Injects many faults into one job, most of them during an operation."""
    return Storm(horarun("--backend", BACKENDS[transport]), size, seed, folder).run(count)


def crowded(seed: int, size: int, folder: Path) -> list[Fault]:
    """Runs a storm alongside eight busy processes. A slow rank must not be considered lost."""
    burners = [subprocess.Popen(["sh", "-c", "while :; do :; done"]) for _ in range(8)]
    try:
        return storm(seed, size, folder, "shm", count=5)
    finally:
        for burner in burners:
            burner.kill()
            burner.wait()


# --- memory -------------------------------------------------------------------------------------

_FULL = 'mount -t tmpfs -o size=64k none /dev/shm && exec "$@"'


def memory(seed: int, size: int, folder: Path) -> list[Fault]:
    """Injects rank faults while /dev/shm is full."""
    faults = random_faults(seed, size)
    line = horarun("-np", str(size), *ledger.program(folder, size, faults))
    output = run_job(folder, ["unshare", "--mount", "sh", "-c", _FULL, "sh", *line])
    return [Fault(label(faults), longest_pause(output, size))]


def leaks(seed: int, size: int, folder: Path) -> list[Fault]:
    """Checks that a rank and the launcher grow less than 1 MiB over 1,000 kills. Takes minutes."""
    program = (sys.executable, str(Path(__file__).with_name("leaks_rank.py")), str(folder))
    transport = ("shm", "tcp")[seed % 2]
    options = ("-np", str(size), "--min-np", str(size), "--backend", BACKENDS[transport])
    output = run_job(folder, horarun(*options, *program, str(size)), limit_s=10 * LIMIT_S)
    rank, launcher = map(int, output.split())
    print(f"chaos: 1,000 kills over {transport}: rank grew {rank} KiB, launcher {launcher} KiB")
    assert max(rank, launcher) < 1024, "memory has leaked"
    return []


# --- system calls -------------------------------------------------------------------------------

# System call, a realistic errno for it, and about how often a rank calls it.
_CALLS = (
    ("socket", "EMFILE", 8), ("connect", "ECONNREFUSED", 8), ("sendmsg", "ENOBUFS", 30),
    ("recvmsg", "ENOMEM", 12), ("memfd_create", "ENFILE", 3), ("fallocate", "ENOSPC", 3),
    ("ftruncate", "EIO", 3), ("clone3", "EAGAIN", 4), ("poll", "ENOMEM", 20),
    ("sendto", "ENOBUFS", 8), ("mmap", "ENOMEM", 400), ("openat", "EMFILE", 400),
    ("futex", "EINTR", 40),
)  # fmt: skip
# Wraps only the first process of the slot; a replacement would fail in the same way.
_TRACED = """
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
    argv = (*wrapper, "--", *ledger.program(folder, size, {}))
    slot = ("sh", "-c", _TRACED, "sh", str(rank), str(folder / "traced"))
    line = horarun("-np", str(size), "--backend", BACKENDS[transport], *slot, *argv)
    try:
        pause = longest_pause(run_job(folder, line, too_late=True), size)
    except TooLateError as late:
        lines = [one for one in str(late).splitlines() if json.loads(one)["me"] != rank]
        others = ledger.check("\n".join(lines), sorted({*range(size)} - {rank}), size)
        pause = max(one["pause"] for one in others)
    failed = re.findall(r"^hora: rank (\d+) \(pid", (folder / "output").read_text(), re.MULTILINE)
    assert set(failed) <= {str(rank)}, f"ranks {failed} have failed"
    return pause


def calls(seed: int, size: int, folder: Path) -> list[Fault]:
    """Makes the n-th call of a random system call fail in one rank."""
    rng = random.Random(seed)
    call, error, max_calls = rng.choice(_CALLS)
    inject = f"{call}:error={error}:when={rng.randint(1, max_calls)}"
    transport = rng.choice(["shm", "tcp"])
    return [Fault(error, run_with_strace(folder, size, rng.randrange(size), inject, transport))]


def points(seed: int, size: int, folder: Path) -> list[Fault]:
    """Kills a rank in a system call, such as one of rendezvous, handshake or memory setup."""
    rng = random.Random(seed)
    call, _, max_calls = rng.choice(_CALLS)
    inject = f"{call}:signal=KILL:when={rng.randint(1, max_calls)}"
    transports = [transport for transport in BACKENDS if not CAUSES[transport].skip_reason]
    pause = run_with_strace(folder, size, rng.randrange(size), inject, rng.choice(transports))
    return [Fault("kill", pause)] if "SIGKILL" in (folder / "output").read_text() else []


# --- allocations --------------------------------------------------------------------------------

ALLOCATIONS = 3200  # about the number that the core makes in a ``ledger`` job


def build_no_memory(folder: Path) -> Path:
    """Builds the preload library that makes an allocation fail."""
    source, library = Path(__file__).with_name("no_memory.cc"), folder / "no_memory.so"
    subprocess.run(["c++", "-std=c++20", "-shared", "-fPIC", source, "-o", library], check=True)
    return library


def without_memory(library: Path, nth: int) -> tuple[str, ...]:
    """Returns a ``run_wrapped`` wrapper that fails the ``nth`` allocation."""
    return "env", f"LD_PRELOAD={library}", f"NO_MEMORY_AT={nth}", "env"


def allocations(seed: int, size: int, folder: Path) -> list[Fault]:
    """Makes the n-th allocation of one rank's core fail, on any thread."""
    rng = random.Random(seed)
    wrapper = without_memory(build_no_memory(folder), rng.randint(1, ALLOCATIONS))
    pause = run_wrapped(folder, size, rng.randrange(size), wrapper, rng.choice(["shm", "tcp"]))
    has_failed = "an allocation fails" in (folder / "output").read_text()
    return [Fault("no memory", pause)] if has_failed else []


# --- hosts --------------------------------------------------------------------------------------

_CUTS = {
    "cable": ("run ip link set eth0 down", 2),
    "one way": (f"run {LOSE_WAY.format(1)}", 2),
    "flaps": ("run sh -c 'ip link set eth0 down; sleep 1; ip link set eth0 up'", 4),
}


def hosts(seed: int, size: int, folder: Path) -> list[Fault]:
    """Disconnects the second of two hosts, permanently or briefly. The first host continues."""
    rng = random.Random(seed)
    kind = rng.choice(list(_CUTS))
    action, survivors = _CUTS[kind]
    faults = {f"{rng.choice([2, 3])} {rng.randrange(1, 18)}": action}
    with tempfile.TemporaryDirectory() as keys, Hosts(2, Path(keys)) as cluster:
        argv = ("-H", "h1:2,h2:2", *ledger.program(folder, survivors, faults))
        line = cluster.horarun(*_OPTIONS, *argv)
        try:
            pause = longest_pause(run_job(folder, cluster.command("h1", *line)), survivors)
            deadline = time.monotonic() + SILENCE_S
            while left := cluster.processes("h2"):  # the launcher cannot reach them to stop them
                assert time.monotonic() < deadline, f"on the host that was cut off: {left}"
                time.sleep(0.05)
        finally:
            for state in ("down", "up"):  # otherwise its sshd keeps waiting for the client
                cluster.set_link("h2", state)
        return [Fault(kind, pause)]


# --- bits ---------------------------------------------------------------------------------------


def bits(seed: int, size: int, folder: Path) -> list[Fault]:
    """Kills training ranks and checks that the result is bit-identical to a run without faults."""
    rng = random.Random(seed)
    program = [sys.executable, str(Path(__file__).with_name("learning.py")), str(folder)]
    line = horarun("-np", str(size), "--min-np", str(size), *program)
    undisturbed = run_job(folder, line).split()
    killed = {f"{rng.randrange(size)}.{rng.randrange(SAMPLES // size)}" for _ in range(3)}
    for point in killed:
        (folder / point).touch()
    digests = run_job(folder, line).split()
    assert not [point for point in killed if (folder / point).exists()], killed
    assert len({*undisturbed[::2], *digests[::2]}) == 1, (undisturbed, digests)
    return [Fault("kill", max(map(float, digests[1::2])))]


_NO_STRACE = "" if shutil.which("strace") else "strace is not installed"
_NO_GLOO = "" if Path(hora.__file__).with_name("hora_gloo.so").exists() else "Gloo is not built"
CAUSES = {
    "shm": Cause(partial(storm, transport="shm"), ""),
    "tcp": Cause(partial(storm, transport="tcp"), ""),
    "gloo": Cause(partial(storm, transport="gloo"), _NO_GLOO),
    "crowded": Cause(crowded, ""),
    "points": Cause(points, _NO_STRACE),
    "ranks": Cause(ranks, ""),
    "memory": Cause(memory, "" if os.geteuid() == 0 else "needs root"),
    "leaks": Cause(leaks, ""),
    "calls": Cause(calls, _NO_STRACE),
    "new": Cause(allocations, "" if shutil.which("c++") else "needs a C++ compiler"),
    "hosts": Cause(hosts, why_no_hosts()),
    "bits": Cause(bits, ""),
}
