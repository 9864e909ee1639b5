"""One long job whose ranks receive fatal signals repeatedly, at random times.

After each fault, the survivors must name the failed rank, keep their processes and commits, and
admit a replacement. One rank is never signaled; it must not leak descriptors or threads.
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
from fault_report import Fault

SIGNALS = {
    "kill": signal.SIGKILL,
    "crash": signal.SIGSEGV,
    "raise": signal.SIGUSR1,
    "stop": signal.SIGSTOP,
}
KINDS = (*SIGNALS, "multiple")
_STRIPES = 6  # extra connections per peer, which open once a backlog happens to be long
_TIMEOUT_S = 30.0  # for one recovery
_STEP_S = 0.05  # about one step plus one recovery, so a fault can hit any part of them

Event = dict[str, Any]


class RepeatedFaults:
    """Owns the job. Raises AssertionError if the job violates an invariant."""

    def __init__(self, horarun: Sequence[str], size: int, seed: int, folder: Path) -> None:
        self._size = size
        self._folder = folder
        self._rng = random.Random(seed)
        self._survivor_slot = self._rng.randrange(size)
        self._group: dict[int, Event] = {}  # by slot: events of the last complete group
        program = [
            sys.executable,
            str(Path(__file__).with_name("repeated_faults_rank.py")),
            str(folder),
        ]
        self._log = (folder / "output").open("a", buffering=1)
        env = os.environ | {"HORA_SUMMARY": "0"}  # its thread would change the descriptor count
        self._job = subprocess.Popen(
            [*horarun, "-np", str(size), *program],
            stdout=subprocess.PIPE,
            stderr=self._log,
            env=env,
        )

    def run(self, count: int) -> list[Fault]:
        """Injects each kind of fault once, then ``count`` more faults, and ends the job."""
        with self._log, self._job:
            try:
                self._wait_for_full_group(set())
                faults = [self._inject(kind) for kind in KINDS]
                while self._group[self._survivor_slot]["rank"] > 0:  # rank 0 has more connections
                    faults.append(self._inject("multiple"))
                before = self._resource_usage()
                faults += [self._inject(KINDS[n % len(KINDS)]) for n in range(count)]
                after = self._resource_usage()
                usage = f"other descriptors, threads, connections, KiB: {before}, then {after}"
                print(usage, file=self._log)
                assert after[:2] == before[:2], usage
                assert after[2] <= before[2] + _STRIPES * (self._size - 1), usage
                (self._folder / "stop").touch()
                assert self._job.wait(_TIMEOUT_S) == 0
                return faults
            finally:
                self._job.kill()

    def _resource_usage(self) -> tuple[int, int, int, int]:
        """Measures the rank that is never signaled.

        Returns its descriptors other than established TCP connections, its threads, those
        connections, and its resident KiB. A leaked connection to a closed peer is not established.
        """
        rank = psutil.Process(self._group[self._survivor_slot]["pid"])
        descriptors = set(map(int, os.listdir(f"/proc/{rank.pid}/fd")))
        sockets = rank.net_connections("tcp")
        connections = {each.fd for each in sockets if each.status == psutil.CONN_ESTABLISHED}
        others = descriptors - connections
        return len(others), rank.num_threads(), len(connections), rank.memory_info().rss >> 10

    def _inject(self, kind: str) -> Fault:
        """Injects one fault. "multiple" kills each victim during the previous one's recovery."""
        candidates = [
            event for slot, event in sorted(self._group.items()) if slot != self._survivor_slot
        ]
        count = min(len(candidates), self._rng.randint(2, 3)) if kind == "multiple" else 1
        victims = self._rng.sample(candidates, count)
        survivors = {event["pid"] for event in self._group.values() if event not in victims}
        for victim in victims:
            time.sleep(self._rng.uniform(0, _STEP_S))
            injected_at = time.monotonic()
            os.kill(victim["pid"], SIGNALS.get(kind, signal.SIGKILL))
            print(f"{kind} at {injected_at}: {victim}", file=self._log)
        events = self._wait_for_full_group({event["pid"] for event in victims})
        assert survivors <= {event["pid"] for event in self._group.values()}, "another rank exited"
        events = [event for event in events if event["pid"] in survivors]
        errors = [event for event in events if "error" in event]
        commits = [event for event in events if "size" in event]
        for error in errors:
            later = (
                event
                for event in commits
                if event["pid"] == error["pid"] and event["time"] > error["time"]
            )
            assert next(later)["resumed_at"] >= error["committed"], "a commit was lost"
        pause_s = max(event["pause"] for event in commits)
        if count > 1:
            return Fault(kind, pause_s)
        naming_victim = [
            event for event in errors if f"rank {victims[0]['rank']}" in event["error"]
        ]
        assert len(naming_victim) == len(errors) == len(survivors), (victims, errors)
        return Fault(kind, pause_s, max(event["time"] for event in errors) - injected_at)

    def _wait_for_full_group(self, killed_pids: set[int]) -> list[Event]:
        """Returns the events until all slots, without ``killed_pids``, commit in one group."""
        assert self._job.stdout
        watchdog = threading.Timer(_TIMEOUT_S, self._job.kill)
        watchdog.start()
        events = []
        try:
            for line in self._job.stdout:
                self._log.write(line.decode())
                events.append(last := json.loads(line))
                full = [event for event in events if event.get("size") == self._size]
                group = [event for event in full if event["resumed_at"] == last.get("resumed_at")]
                self._group = {
                    event["slot"]: event for event in group if event["pid"] not in killed_pids
                }
                if len(self._group) == self._size:
                    return events
        finally:
            watchdog.cancel()
        raise AssertionError(f"the job exited or did not recover within {_TIMEOUT_S:g} s")
