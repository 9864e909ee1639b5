"""One long job whose ranks are struck again and again, at moments that they do not choose.

After each fault the others must name the victim, keep their processes and their commits, and take
in another process. One rank is never struck: it must have no more descriptors and threads at the
end than before.
"""

from __future__ import annotations

import json
import os
import random
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import psutil
from table import Fault

SIGNALS = {
    "kill": signal.SIGKILL,
    "crash": signal.SIGSEGV,
    "raise": signal.SIGUSR1,
    "stop": signal.SIGSTOP,
}
KINDS = (*SIGNALS, "several")
_LIMIT_S = 30.0  # for one recovery
_STEP_S = 0.05  # a step and a recovery take about so long: a fault may come in any part of them

Event = dict[str, Any]


class Storm:
    """Owns the job. Raises AssertionError for whatever a job must not do."""

    def __init__(self, horarun: Sequence[str], size: int, seed: int, folder: Path) -> None:
        self._size, self._folder = size, folder
        self._chance = random.Random(seed)
        self._spared = self._chance.randrange(size)
        self._group: dict[int, Event] = {}  # by place, what ranks said of the last whole group
        program = [sys.executable, str(Path(__file__).with_name("storm_rank.py")), str(folder)]
        self._log = (folder / "output").open("a", buffering=1)
        self._job = subprocess.Popen(
            [*horarun, "-np", str(size), *program], stdout=subprocess.PIPE, stderr=self._log
        )

    def run(self, count: int) -> list[Fault]:
        """Each kind of fault, then so many more; then the job ends."""
        with self._log, self._job:
            try:
                self._until_whole(set())
                faults = [self._strike(kind) for kind in KINDS]
                while self._group[self._spared]["rank"] > 0:  # which has more connections
                    faults.append(self._strike("several"))
                before = self._held()
                faults += [self._strike(KINDS[n % len(KINDS)]) for n in range(count)]
                after = self._held()
                print(f"descriptors, threads, KiB: {before}, then {after}", file=self._log)
                assert after[:2] == before[:2], f"descriptors, threads, KiB: {before}, {after}"
                (self._folder / "calm").touch()
                assert self._job.wait(_LIMIT_S) == 0
                return faults
            finally:
                self._job.kill()

    def _held(self) -> tuple[int, int, int]:
        """By the rank that is spared."""
        rank = psutil.Process(self._group[self._spared]["pid"])
        return rank.num_fds(), rank.num_threads(), rank.memory_info().rss >> 10

    def _strike(self, kind: str) -> Fault:
        """Of "several", each is killed while the others recover from the one before."""
        exposed = [one for place, one in sorted(self._group.items()) if place != self._spared]
        count = min(len(exposed), self._chance.randint(2, 3)) if kind == "several" else 1
        victims = self._chance.sample(exposed, count)
        survivors = {one["pid"] for one in self._group.values() if one not in victims}
        for victim in victims:
            time.sleep(self._chance.uniform(0, _STEP_S))
            struck = time.monotonic()
            os.kill(victim["pid"], SIGNALS.get(kind, signal.SIGKILL))
            print(f"{kind} at {struck}: {victim}", file=self._log)
        events = self._until_whole({one["pid"] for one in victims})
        assert survivors <= {one["pid"] for one in self._group.values()}, "another rank has ended"
        events = [one for one in events if one["pid"] in survivors]
        errors = [one for one in events if "error" in one]
        commits = [one for one in events if "size" in one]
        for error in errors:
            own = (one for one in commits if one["pid"] == error["pid"] and one["at"] > error["at"])
            assert next(own)["begun"] >= error["committed"], "a commit was lost"
        standstill_s = max(one["pause"] for one in commits)
        if count > 1:
            return Fault(kind, standstill_s)
        naming = [one for one in errors if f"rank {victims[0]['rank']}" in one["error"]]
        assert len(naming) == len(errors) == len(survivors), (victims, errors)
        return Fault(kind, standstill_s, max(one["at"] for one in errors) - struck)

    def _until_whole(self, gone: set[int]) -> list[Event]:
        """What ranks say until all places have committed together, without these processes."""
        assert self._job.stdout
        watchdog = threading.Timer(_LIMIT_S, self._job.kill)
        watchdog.start()
        events = []
        try:
            for line in self._job.stdout:
                self._log.write(line.decode())
                events.append(last := json.loads(line))
                whole = [one for one in events if one.get("size") == self._size]
                group = [one for one in whole if one["begun"] == last.get("begun")]
                self._group = {one["place"]: one for one in group if one["pid"] not in gone}
                if len(self._group) == self._size:
                    return events
        finally:
            watchdog.cancel()
        raise AssertionError(f"the job has ended, or was not whole again in {_LIMIT_S:g} s")
