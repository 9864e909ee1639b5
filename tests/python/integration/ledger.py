"""A job whose ranks fail as planned, and a ledger that tells whether anything was lost.

Sample n adds n to the total, so that each one that is lost or counted twice shows. The job ends
when all that was planned has happened, and there are ``enough`` ranks (again). As a program, this
is one rank.
"""

from __future__ import annotations

import json
import os
import resource
import shlex
import signal
import subprocess
import sys
import time
from array import array
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import bare as hvd
from hora.elastic import run
from hora.errors import HostsUpdatedInterrupt
from hora.membership import detect

LEAST = 60  # samples


def program(folder: Path, enough: int, faults: Mapping[str, str]) -> list[str]:
    """The words that start a rank. ``faults``: by "PLACE MOMENT", what happens there once."""
    return [sys.executable, __file__, str(folder), str(enough), json.dumps(faults)]


def check(output: str, places: list[int], size: int) -> list[dict[str, Any]]:
    """Those in these places have ended, with every sample counted once; what they said."""
    said = sorted(map(json.loads, output.splitlines()), key=lambda one: one["me"])
    assert [one["me"] for one in said] == places, said
    for one in said:
        assert one["done"] == said[0]["done"] >= LEAST, said
        assert one["total"] == one["done"] * (one["done"] + 1) // 2, said
        assert one["groups"][-1] == size, said
    return said


class Plan:
    """What is to go wrong in the place of this process."""

    def __init__(self, folder: str, faults: Mapping[str, str]) -> None:
        self.folder = folder
        self.place = int(os.environ["RANK"])
        self.faults = faults

    @property
    def is_fulfilled(self) -> bool:
        """Whether everything has happened, to any rank."""
        return all(os.path.exists(self._mark(*one.split())) for one in self.faults)

    @property
    def is_first(self) -> bool:
        """Whether no other process was in this place before."""
        return not any(name.startswith(f"{self.place}.") for name in os.listdir(self.folder))

    def reach(self, samples: int) -> None:
        """Does what is planned for so many samples or fewer, in threes."""
        moments = [one.split()[1] for one in self.faults]
        for moment in sorted(int(one) for one in moments if one.isdigit()):
            if moment <= samples // 3:
                self.once(moment)

    def once(self, moment: object) -> None:
        """Does what is planned for this moment, the first time that a process comes here."""
        how = self.faults.get(f"{self.place} {moment}")
        mark = self._mark(self.place, moment)
        if how is None or os.path.exists(mark):
            return
        Path(mark).touch()
        if how in ("kill", "stop", "segv", "abrt"):
            os.kill(os.getpid(), signal.Signals[f"SIG{how.upper()}"])
        elif how == "exit":
            os._exit(3)
        elif how == "raise":
            raise RuntimeError("planned")
        elif how == "limit":  # to fewer descriptors than the engine watches
            resource.setrlimit(resource.RLIMIT_NOFILE, (1, 1))
        elif how == "hang":
            time.sleep(100)
        elif how in ("lose host", "end host"):  # its agent
            os.kill(os.getppid(), signal.SIGKILL if how == "lose host" else signal.SIGTERM)
            time.sleep(100)
        elif how.startswith("run "):  # a program, which may cut off this host
            subprocess.run(shlex.split(how)[1:], check=True)
        else:  # "hosts h1:2 h2:1"
            Path(self.folder, "hosts").write_text("\n".join(how.split()[1:]))

    def _mark(self, place: object, moment: object) -> str:
        return f"{self.folder}/{place}.{moment}"


def whole(*numbers: int) -> hvd.Tensor:
    """They stay exact, however many samples a quick machine adds up."""
    return hvd.Tensor(array("q", numbers))


def maximum(value: int) -> int:
    """Over all ranks."""
    return hvd.allreduce_(whole(value), "maximum", hvd.Max).tolist()[0]


class State:
    """The samples that are done, and the sum of their numbers."""

    def __init__(self, plan: Plan) -> None:
        self.plan = plan
        self.done = self.total = 0
        self.saved = 0, 0
        self.groups: list[int] = []  # how many ranks each one had
        self.committed: list[float] = []  # when

    def commit(self) -> None:
        """Keeps both numbers."""
        self.saved = self.done, self.total
        self.committed.append(time.monotonic())
        detect.session.report_commit()
        if maximum(detect.session.has_waiting_workers()):
            raise HostsUpdatedInterrupt

    def restore(self) -> None:
        """Goes back to the last commit."""
        self.plan.once("restores")
        self.done, self.total = self.saved

    def on_reset(self) -> None:
        """Another group has formed."""
        self.plan.once("regroups")

    def sync(self) -> None:
        """Takes the numbers of the rank that has done most."""
        newest = maximum(self.done)
        root = -maximum(-hvd.rank() if self.done == newest else -hvd.size())
        found = hvd.broadcast_(whole(self.done, self.total), root, "state")
        self.done, self.total = found.tolist()
        self.saved = self.done, self.total

    def longest_pause(self) -> float:
        """Between two commits, in seconds."""
        pairs = zip(self.committed, self.committed[1:], strict=False)
        return max((later - earlier for earlier, later in pairs), default=0.0)


@run
def train(state: State, enough: int) -> None:
    """Each rank takes the next sample, until the job may end."""
    plan = state.plan
    state.groups.append(hvd.size())
    while maximum(state.done < LEAST or not plan.is_fulfilled or hvd.size() != enough):
        plan.reach(state.done)
        sample = whole(state.done + hvd.rank() + 1)
        state.total += hvd.allreduce_(sample, "sample").tolist()[0]
        state.done += hvd.size()
        state.commit()


def main() -> None:
    """One rank; its last line tells what it has seen."""
    plan = Plan(sys.argv[1], json.loads(sys.argv[3]))
    plan.once("starts")
    if not plan.is_first:
        plan.once("again")
    state = State(plan)
    train(state, int(sys.argv[2]))
    words = {
        "me": plan.place, "done": state.done, "total": state.total, "groups": state.groups,
        "pause": state.longest_pause(),
    }  # fmt: skip
    os.write(1, f"{json.dumps(words)}\n".encode())


if __name__ == "__main__":
    main()
