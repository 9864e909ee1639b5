"""Why elastic jobs fail here: each cause runs one job, whose faults come from a seed.

It returns what went wrong, and for how long the ranks stood still at most; it raises AssertionError
when anything was lost, or counted twice.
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
SILENCE_S = 20.0  # ten heartbeats, and some time
SAMPLES = 64  # of an epoch of learning.py; each rank takes four in a step, in four epochs
_KINDS = ("kill", "exit", "raise", "stop")
_OPTIONS = ("--no-prefix", "--min-np", "1", "--heartbeat", "1", "--start-timeout", "10")


class Cause(NamedTuple):
    """``why_not`` says why this machine does not have it; empty where it has."""

    run: Callable[[int, int, Path], list[Fault]]  # seed, ranks, folder
    why_not: str


class TooLateError(Exception):
    """A rank has failed when the others were done. The job says so: it may have had more to do."""


def finish(
    folder: Path, line: Sequence[str], too_late: bool = False, limit_s: float = LIMIT_S
) -> str:
    """What the ranks said, which is kept. ``too_late``: a fault may come after the last step."""
    done = subprocess.run(
        line, env={**os.environ, "OMP_NUM_THREADS": "1"}, capture_output=True, text=True,
        timeout=limit_s, check=False,
    )  # fmt: skip
    (folder / "output").write_text(f"{done.stdout}\n{done.stderr}")
    if too_late and done.returncode and ": exit 0" in done.stderr:
        raise TooLateError(done.stdout)
    assert done.returncode == 0, done.stderr
    return done.stdout


def horarun(*words: str) -> list[str]:
    return [sys.executable, "-m", "hora.launch", *_OPTIONS, *words]


def longest(output: str, size: int) -> float:
    """The pause of the rank that had the longest one. All samples have counted once."""
    return max(float(one["pause"]) for one in ledger.check(output, list(range(size)), size))


# --- ranks --------------------------------------------------------------------------------------


def draw(seed: int, size: int) -> dict[str, str]:
    """One to three faults: in a step, while ranks recover, in a process that has come later."""
    chance = random.Random(seed)
    faults = {f"{chance.randrange(size)} {chance.randrange(1, 18)}": chance.choice(_KINDS)}
    while chance.random() < 0.4 and len(faults) < min(3, size - 1):  # one has the state
        moment = chance.choice(["restores", "regroups", str(chance.randrange(1, 18))])
        place = chance.randrange(size)
        earlier = [one.split()[1] for one in faults if one.startswith(f"{place} ")]
        # A third failure leaves a place empty, and a process fails in one recovery only.
        if len(earlier) < 2 and all(map(str.isdigit, earlier)):
            faults[f"{place} {moment}"] = chance.choice(_KINDS)
    # The job ends when all has happened: each place can restore and regroup only if it survives.
    killed = {one.split()[0] for one in faults if one.split()[1].isdigit()}
    return {one: how for one, how in faults.items() if one.split()[1].isdigit() or
            one.split()[0] not in killed}  # fmt: skip


def label(faults: Mapping[str, str]) -> str:
    kinds = sorted(set(faults.values()))
    return kinds[0] if len(kinds) == 1 else "several"


def ranks(seed: int, size: int, folder: Path) -> list[Fault]:
    """Ranks are killed, stopped, leave or raise."""
    faults = draw(seed, size)
    line = horarun("-np", str(size), *ledger.program(folder, size, faults))
    return [Fault(label(faults), longest(finish(folder, line), size))]


# --- storms -------------------------------------------------------------------------------------

BACKENDS = {"shm": "tcp", "tcp": "flat-tcp", "gloo": "flat-gloo"}  # by what moves the bytes


def storm(seed: int, size: int, folder: Path, way: str, count: int = 40) -> list[Fault]:
    """Many faults in one job, most of them within an operation."""
    return Storm(horarun("--backend", BACKENDS[way]), size, seed, folder).run(count)


def crowded(seed: int, size: int, folder: Path) -> list[Fault]:
    """The same while eight other processes compute. Nobody may be taken for lost who is slow."""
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
    """The same where /dev/shm has room for nothing."""
    faults = draw(seed, size)
    line = horarun("-np", str(size), *ledger.program(folder, size, faults))
    output = finish(folder, ["unshare", "--mount", "sh", "-c", _FULL, "sh", *line])
    return [Fault(label(faults), longest(output, size))]


def leaks(seed: int, size: int, folder: Path) -> list[Fault]:
    """After 1,000 kills, neither a rank nor the launcher has 1 MiB more. Takes minutes."""
    program = (sys.executable, str(Path(__file__).with_name("leaks_rank.py")), str(folder))
    way = ("shm", "tcp")[seed % 2]
    options = ("-np", str(size), "--min-np", str(size), "--backend", BACKENDS[way])
    said = finish(folder, horarun(*options, *program, str(size)), limit_s=10 * LIMIT_S)
    rank, launcher = map(int, said.split())
    print(f"chaos: 1,000 kills over {way}: a rank grew by {rank} KiB, the launcher by {launcher}")
    assert max(rank, launcher) < 1024, "memory has leaked"
    return []


# --- system calls -------------------------------------------------------------------------------

# Each with an error that it may really have, and how often a rank may call it.
_CALLS = (
    ("socket", "EMFILE", 8), ("connect", "ECONNREFUSED", 8), ("sendmsg", "ENOBUFS", 30),
    ("recvmsg", "ENOMEM", 12), ("memfd_create", "ENFILE", 3), ("fallocate", "ENOSPC", 3),
    ("ftruncate", "EIO", 3), ("clone3", "EAGAIN", 4), ("poll", "ENOMEM", 20),
    ("sendto", "ENOBUFS", 8), ("mmap", "ENOMEM", 400), ("openat", "EMFILE", 400),
    ("futex", "EINTR", 40),
)  # fmt: skip
# Only the first process in its place, or another one would fail in the same way.
_TRACED = """
if [ "$RANK" = "$1" ] && mkdir "$2" 2>/dev/null; then shift 2; exec "$@"; fi
while [ "$1" != -- ]; do shift; done; shift; exec "$@"
"""


def traced(folder: Path, size: int, rank: int, inject: str, way: str = "shm") -> float:
    """The standstill of a job where strace does this to a system call of one rank."""
    call = inject.partition(":")[0]
    trace = ("strace", "-D", "-f", "-qqq", "-o", "/dev/null", "-e", f"trace={call}", "-e")
    return within(folder, size, rank, (*trace, f"inject={inject}"), way)


def within(folder: Path, size: int, rank: int, wrapper: Sequence[str], way: str) -> float:
    """The standstill of a job where this command starts one rank. No other one may end."""
    words = (*wrapper, "--", *ledger.program(folder, size, {}))
    place = ("sh", "-c", _TRACED, "sh", str(rank), str(folder / "traced"))
    line = horarun("-np", str(size), "--backend", BACKENDS[way], *place, *words)
    try:
        pause = longest(finish(folder, line, too_late=True), size)
    except TooLateError as late:
        lines = [one for one in str(late).splitlines() if json.loads(one)["me"] != rank]
        others = ledger.check("\n".join(lines), sorted({*range(size)} - {rank}), size)
        pause = max(one["pause"] for one in others)
    ended = re.findall(r"^hora: rank (\d+) \(pid", (folder / "output").read_text(), re.MULTILINE)
    assert set(ended) <= {str(rank)}, f"ranks {ended} have ended"
    return pause


def calls(seed: int, size: int, folder: Path) -> list[Fault]:
    """The n-th system call of its kind fails in one rank, wherever that is."""
    chance = random.Random(seed)
    call, error, most = chance.choice(_CALLS)
    inject = f"{call}:error={error}:when={chance.randint(1, most)}"
    way = chance.choice(["shm", "tcp"])
    return [Fault(error, traced(folder, size, chance.randrange(size), inject, way))]


def points(seed: int, size: int, folder: Path) -> list[Fault]:
    """A rank is killed in such a call: while ranks meet, prove their key, share memory, …"""
    chance = random.Random(seed)
    call, _, most = chance.choice(_CALLS)
    inject = f"{call}:signal=KILL:when={chance.randint(1, most)}"
    ways = [way for way in BACKENDS if not CAUSES[way].why_not]
    pause = traced(folder, size, chance.randrange(size), inject, chance.choice(ways))
    return [Fault("kill", pause)] if "SIGKILL" in (folder / "output").read_text() else []


# --- allocations --------------------------------------------------------------------------------

ALLOCATIONS = 3200  # about so many makes the core until a job of ``ledger`` is done


def build_no_memory(folder: Path) -> Path:
    """The library that lets an allocation fail."""
    source, library = Path(__file__).with_name("no_memory.cc"), folder / "no_memory.so"
    subprocess.run(["c++", "-std=c++20", "-shared", "-fPIC", source, "-o", library], check=True)
    return library


def without_memory(library: Path, nth: int) -> tuple[str, ...]:
    """A wrapper for ``within``."""
    return "env", f"LD_PRELOAD={library}", f"NO_MEMORY_AT={nth}", "env"


def allocations(seed: int, size: int, folder: Path) -> list[Fault]:
    """The n-th allocation fails in the core of one rank, on whichever thread."""
    chance = random.Random(seed)
    wrapper = without_memory(build_no_memory(folder), chance.randint(1, ALLOCATIONS))
    pause = within(folder, size, chance.randrange(size), wrapper, chance.choice(["shm", "tcp"]))
    has_failed = "an allocation fails" in (folder / "output").read_text()
    return [Fault("no memory", pause)] if has_failed else []


# --- hosts --------------------------------------------------------------------------------------

_CUTS = {
    "cable": ("run ip link set eth0 down", 2),
    "one way": (f"run {LOSE_WAY.format(1)}", 2),
    "flaps": ("run sh -c 'ip link set eth0 down; sleep 1; ip link set eth0 up'", 4),
}


def hosts(seed: int, size: int, folder: Path) -> list[Fault]:
    """The second of two hosts is cut off from the first, which goes on; or for a moment only."""
    chance = random.Random(seed)
    kind = chance.choice(list(_CUTS))
    how, staying = _CUTS[kind]
    faults = {f"{chance.choice([2, 3])} {chance.randrange(1, 18)}": how}
    with tempfile.TemporaryDirectory() as keys, Hosts(2, Path(keys)) as both:
        words = ("-H", "h1:2,h2:2", *ledger.program(folder, staying, faults))
        line = both.horarun(*_OPTIONS, *words)
        try:
            pause = longest(finish(folder, both.command("h1", *line)), staying)
            deadline = time.monotonic() + SILENCE_S
            while left := both.processes("h2"):  # nobody can tell it that the job has ended
                assert time.monotonic() < deadline, f"on the host that was cut off: {left}"
                time.sleep(0.05)
        finally:
            for state in ("down", "up"):  # for its sshd, which else waits for its client
                both.set_link("h2", state)
        return [Fault(kind, pause)]


# --- bits ---------------------------------------------------------------------------------------


def bits(seed: int, size: int, folder: Path) -> list[Fault]:
    """Ranks that train are killed; what they have learnt has the bits of a run without failures."""
    chance = random.Random(seed)
    program = [sys.executable, str(Path(__file__).with_name("learning.py")), str(folder)]
    line = horarun("-np", str(size), "--min-np", str(size), *program)
    undisturbed = finish(folder, line).split()
    killed = {f"{chance.randrange(size)}.{chance.randrange(SAMPLES // size)}" for _ in range(3)}
    for moment in killed:
        (folder / moment).touch()
    digests = finish(folder, line).split()
    assert not [moment for moment in killed if (folder / moment).exists()], killed
    assert len({*undisturbed[::2], *digests[::2]}) == 1, (undisturbed, digests)
    return [Fault("kill", max(map(float, digests[1::2])))]


_NO_STRACE = "" if shutil.which("strace") else "strace is not installed"
_NO_GLOO = "" if Path(hora.__file__).with_name("hora_gloo.so").exists() else "Gloo is not built"
CAUSES = {
    "shm": Cause(partial(storm, way="shm"), ""),
    "tcp": Cause(partial(storm, way="tcp"), ""),
    "gloo": Cause(partial(storm, way="gloo"), _NO_GLOO),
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
